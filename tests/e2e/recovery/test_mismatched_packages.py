"""A standby whose package computes other steps does not cost the run its snapshot."""

from tests.stories.story import story

PACKAGE = """
import torch.nn.functional as F

original = F.cross_entropy
F.cross_entropy = lambda scores, labels: original(scores, labels, label_smoothing={smoothing})
"""


def install(folder, version, smoothing):
    """Return the variables of a host that finds this version of the package through ``PYTHONPATH``."""
    metadata = folder / version / f"losses-{version}.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: losses\nVersion: {version}\n")
    (metadata / "RECORD").write_text("losses.py,,\n")
    (folder / version / "losses.py").write_text(PACKAGE.format(smoothing=smoothing))
    return {"PYTHONPATH": str(folder / version), "ALSO_IMPORTS": "losses"}


def test_the_run_names_the_package_and_waits_for_a_host_that_fits(tmp_path):
    usual = install(tmp_path, "1.0", 0.0)
    other = install(tmp_path, "2.0", 0.2)
    policy = "checkpoint: {interval_steps: 100}\nworkers: {warm: false}\n"
    with story(tmp_path, nnodes="2:4", policy=policy) as run:
        kept = run.cluster.start("a", env=usual, prefix=["env"], args={"--node-rank": "1"})
        kept.wait_event("agent_joined")
        lost = run.cluster.start("b", env=usual, prefix=["env"], args={"--node-rank": "0"})
        kept.wait_event("training_resumed")
        run.cluster.start("s", env=other, prefix=["env"]).wait_event("agent_joined")
        run.trains()
        run.wait("some steps after a snapshot, for the verification", lambda: 10 < max(run.printed()) % 100 < 50)
        lost.kill_node()

        run.wait("the name of the package", lambda: "losses: 2.0 instead of 1.0" in kept.log)
        recovery = run.cluster.start("t", env=usual, prefix=["env"]).wait_event("recovery_completed")
        assert recovery["level"] == "exact"
        assert not run.cluster.all_events("fault_detected", failure_class="user_exception")
        run.now = run.generation()
        assert run.plan(run.now)["quarantined"] == ["s"]
        run.end()
