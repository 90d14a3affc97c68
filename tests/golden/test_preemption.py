"""Golden transcripts of the planner's decisions when nodes are preempted. See ``test_decisions``."""

from tests.golden.story import Golden, Story, started


def durable(**settings: object) -> Story:
    """States are kept in memory, and there is a directory for files."""
    return started(checkpointing=True, directory="/files", **settings)  # type: ignore[arg-type]


def test_the_whole_job_is_preempted(golden: Golden) -> None:
    story = golden(durable())
    story.told_to_end("a").waits(step=7)
    story.told_to_end("b").waits(step=7)
    story.stands("a", 8).stands("b", reach=7).waits(step=8)
    story.stands("b", 8).waits(step=8)
    story.holds("a", "0@8/1", "0@7/1").waits(step=8)
    story.holds("b", "1@8/1", "1@7/1").commits(step=8)
    story.has_saved("a").has_saved("b", "No space left on device").last_words()


def test_the_whole_job_and_all_is_written(golden: Golden) -> None:
    story = golden(durable())
    story.told_to_end("a", "b").stands("a", 8).stands("b", 8)
    story.holds("a", "0@8/1", files="0@5/1 1@5/1").holds("b", "1@8/1").commits(step=8)
    story.has_saved("a").last_words()
    story.has_saved("b").last_words()


def test_a_smaller_group_and_all_is_written(golden: Golden) -> None:
    """The next run can use the files only if it is as small."""
    story = golden(durable(on_no_standby="shrink"))
    story.goes("b").holds("a", "0@4/1", "1@4/1").commits(step=4)
    story.forms().told_to_end("a").stands("a", 8).holds("a", "0@8/2", nodes=1).commits(step=8)
    story.has_saved("a").last_words()


def test_the_whole_job_and_a_disk_is_full(golden: Golden) -> None:
    story = golden(durable())
    story.told_to_end("a", "b").stands("a", 8).stands("b", 8)
    story.holds("a", "0@8/1", files="0@5/1 1@5/1").holds("b", "1@8/1").commits(step=8)
    story.has_saved("a").has_saved("b", "No space left on device").last_words()


def test_the_whole_job_and_a_rank_does_not_reach_the_pause(golden: Golden) -> None:
    story = golden(durable())
    story.told_to_end("a", "b").stands("a", reach=8).waits(step=7, leaving="pause")
    story.waits(step=7, leaving="tell")
    story.holds("a", "0@8/1", "0@6/1").holds("b", "1@6/1").commits(step=7, leaving="tell")


def test_the_whole_job_and_there_is_no_time(golden: Golden) -> None:
    golden(durable()).told_to_end("a", "b").stands("a", reach=8).commits(step=7, leaving="over")


def test_the_whole_job_with_its_workers(golden: Golden) -> None:
    """Their exits are evidence, but nothing is recovered any more."""
    story = golden(durable())
    story.told_to_end("a").exits("a", -15, step=7).waits(step=7)
    story.told_to_end("b").exits("b", -15, step=7).waits(step=7)
    story.stands("a", reach=8, problem="rank 0 has ended").holds("a", "0@6/1").holds("b", "1@6/1").commits(step=7)


def test_the_whole_job_while_one_node_is_lost(golden: Golden) -> None:
    """Its rank's image is with another node, which writes it."""
    story = golden(durable())
    story.goes("b").waits()
    story.told_to_end("a").holds("a", "0@6/1", "1@6/1").commits(step=7)


def test_the_whole_job_without_a_directory(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.told_to_end("a", "b").waits(step=7)
    story.stands("a", 8).stands("b", 8).holds("a", "0@8/1").holds("b", "1@8/1").commits(step=8)


def test_the_whole_job_and_standbys_are_told_later(golden: Golden) -> None:
    story = golden(durable(standbys="s"))
    story.told_to_end("a", "b").waits(step=7)
    story.goes("s", how="left", planned=True).waits(step=7)


def test_one_node_and_a_standby_takes_over(golden: Golden) -> None:
    story = golden(durable(standbys="s"))
    story.told_to_end("b").waits(step=7)
    story.waits(step=7, leaving="pause")
    story.stands("a", 8).stands("b", 8).holds("a", "0@8/1").holds("b", "1@8/1").holds("s")
    story.commits(step=8, leaving="pause")


def test_one_node_and_nobody_takes_over(golden: Golden) -> None:
    story = golden(durable())
    story.told_to_end("b").waits(step=7, leaving="pause")
    story.stands("a", 8).stands("b", 8).waits(step=8, leaving="pause")
    story.goes("b", how="left", planned=True).waits()
    story.joins("c").holds("a", "0@8/1").holds("c", files="1@8/1").commits()


def test_one_node_and_nobody_takes_over_in_time(golden: Golden) -> None:
    """The next run continues from the newest state."""
    story = golden(durable())
    story.goes("b").holds("a", "0@8/1", "1@8/1", files="0@5/1 1@5/1").waits(step=8)
    story.commits(step=8, wait_over=True)
    story.has_saved("a").last_words()


def test_one_node_is_not_ready_and_nobody_takes_over_in_time(golden: Golden) -> None:
    """It may still become ready, so no vault has been asked yet."""
    story = golden(durable())
    story.exits("a", -9, step=8).holds("a", "0@8/1").holds("b", "1@8/1").commits(step=8)
    story.waits(step=8, late=frozenset("b"))
    story.waits(step=8, late=frozenset("b"), wait_over=True)
    story.holds("a", "0@8/1").holds("b", "1@8/1").commits(step=8, late=frozenset("b"), wait_over=True)


def test_one_node_and_the_others_do_not_wait(golden: Golden) -> None:
    story = golden(durable(on_no_standby="fail"))
    story.told_to_end("b").stands("a", 8).stands("b", 8).holds("a", "0@8/1").holds("b", "1@8/1")
    story.commits(step=8, leaving="pause")


def test_the_operator_stops_and_the_state_is_kept(golden: Golden) -> None:
    story = golden(durable())
    story.operator_stops().waits(step=7)
    story.stands("a", 8).stands("b", 8).holds("a", "0@8/1").holds("b", "1@8/1").commits(step=8)
