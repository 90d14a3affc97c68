"""The head of an outer loop runs once more during a resume. It replaces no file, and sends nothing again."""

import shutil
import textwrap
from pathlib import Path

import pytest

from tests.e2e.kit.forked import run_python

SCRIPT = """
import builtins, io, logging, os, pathlib, shutil, socket, sqlite3, subprocess, sys, tempfile, threading
import numpy as np, torch
from sandbox_kit import Way
original = open
way = Way({of_loop})
{set_up}
for epoch in range(1):
{head}
    for step in range(1):
{body}
assert builtins.open is io.open is original and sys.gettrace() is sys.getprofile() is None
print(*way.sandbox.blocked_effects, sep="\\n", end="")
"""
OLD = {"old.pt": "old", "folder/old.pt": "old"}


def run(folder: Path, head: str, *, set_up: str = "", body: str = "pass", of_loop: tuple[str, ...] = ()) -> list[str]:
    """Run the script in a folder ``out`` with the ``OLD`` files. Return what was refused."""
    (folder / "out/folder").mkdir(parents=True)
    for name, text in OLD.items():
        (folder / "out" / name).write_text(text)
    parts = {"set_up": (set_up, 0), "head": (head, 4), "body": (body, 8)}
    code = {name: textwrap.indent(textwrap.dedent(text), " " * depth) for name, (text, depth) in parts.items()}
    (folder / "train.py").write_text(SCRIPT.format(of_loop=of_loop, **code))
    shutil.copy(Path(__file__).with_name("sandbox_kit.py"), folder)
    done = run_python([str(folder / "train.py")], folder=folder / "out")
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def files(folder: Path) -> dict[str, str]:
    found = (each for each in (folder / "out").rglob("*") if each.is_file())
    return {str(each.relative_to(folder / "out")): each.read_text(errors="replace") for each in found}


CHANGES = {
    "open": "open('old.pt', 'w').write('new'); open('old.pt', 'ab').write(b'new')",
    "open to update": "with open('old.pt', 'r+') as file: file.write('new')",
    "pathlib": "pathlib.Path('old.pt').write_text('new'); pathlib.Path('old.pt').unlink()",
    "os.open": "os.open('old.pt', os.O_WRONLY | os.O_TRUNC); os.truncate('old.pt', 0)",
    "torch.save": "torch.save({}, 'old.pt'); torch.save({}, f=pathlib.Path('folder/old.pt')); torch.save({}, '0.pt')",
    "numpy": "np.savetxt('old.pt', np.ones(2)); np.ones(2).tofile('folder/old.pt')",
    "safetensors": "from safetensors.torch import save_file; save_file({'a': torch.ones(2)}, 'old.pt')",
    "save and rename": "torch.save({}, 'new.tmp'); os.replace('new.tmp', 'old.pt')",
    "write and rename": "pathlib.Path('new.tmp').write_text('new'); os.rename('new.tmp', 'old.pt')",
    "rotate": "os.rename('old.pt', 'older.pt'); shutil.move('folder', 'elsewhere')",
    "copy": "shutil.copy('../train.py', 'old.pt')",
    "remove": "os.remove('old.pt'); shutil.rmtree('folder', ignore_errors=True)",
    "in a function": "def prune():\n    os.remove('old.pt'); return 'went on'\nassert prune() == 'went on'",
    "with retries": "try: os.remove('old.pt')\nexcept BaseException: sys.exit('the refusal has reached the program')",
    "in a thread": "thread = threading.Thread(target=os.remove, args=['old.pt']); thread.start(); thread.join()",
    "commands": "os.system('echo new > old.pt'); subprocess.run(['rm', 'old.pt'], check=True).check_returncode()",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
def test_the_files_stay_as_they_are(tmp_path: Path, name: str) -> None:
    run(tmp_path, CHANGES[name])
    assert files(tmp_path) == OLD


def test_a_distributed_checkpoint_is_not_saved_and_may_be_awaited(tmp_path: Path) -> None:
    head = "dcp.save({'a': 1}, checkpoint_id='folder'); dcp.async_save({'a': 1}, checkpoint_id='folder').result()"
    assert len(run(tmp_path, head, set_up="import torch.distributed.checkpoint as dcp")) == 2
    assert files(tmp_path) == OLD


def test_reading_and_new_files_and_caches_are_free(tmp_path: Path) -> None:
    head = """
        assert open('old.pt').read() == 'old'
        os.makedirs('new'); pathlib.Path('new/a').write_text('a'); os.rename('new/a', 'new/b')
        with tempfile.TemporaryDirectory(dir='.') as scratch: pathlib.Path(scratch, 'a').write_text('a')
        pathlib.Path('.triton/kernel').write_text('new')
    """
    assert run(tmp_path, head, set_up="os.mkdir('.triton'); pathlib.Path('.triton/kernel').write_text('old')") == []
    assert files(tmp_path) == OLD | {"new/b": "a", ".triton/kernel": "new"}


def test_a_file_that_could_not_be_created_is_not_deleted(tmp_path: Path) -> None:
    """Its deletion would fail too, here for its name, and elsewhere on a read-only file system."""
    head = """
        way.sandbox.begin_warmup()
        try: os.open('n' * 300, os.O_CREAT | os.O_WRONLY)
        except OSError: pass
        way.sandbox.end_warmup()
    """
    assert run(tmp_path, head) == []


def test_a_checkpoint_in_a_cache_is_neither_replaced_nor_removed(tmp_path: Path) -> None:
    set_up = "import torch; os.mkdir('.cache'); pathlib.Path('.cache/last.pt').write_text('old')"
    assert run(tmp_path, "torch.save(1, '.cache/last.pt')", set_up=set_up) == []
    assert files(tmp_path) == OLD | {".cache/last.pt": "old"}


def test_a_log_that_is_still_open_goes_on_at_its_end(tmp_path: Path) -> None:
    head = """
        log = open('old.pt', 'w'); log.write(' again')
        logging.basicConfig(filename='folder/old.pt', format=' %(message)s', force=True); logging.error('again')
    """
    run(tmp_path, head, body="log.write(' new'); log.close(); logging.error('new')")
    assert files(tmp_path) == {"old.pt": "old new", "folder/old.pt": "old new\n"}


def test_nothing_is_sandboxed_in_loaders_and_forwards_or_after_the_restore_point(tmp_path: Path) -> None:
    head = "way.engine.inside += 1; os.remove('folder/old.pt'); way.engine.inside -= 1"
    assert run(tmp_path, head, body="os.system('printf new > new.tmp'); os.replace('new.tmp', 'old.pt')") == []
    assert files(tmp_path) == {"old.pt": "new"}


def test_an_error_of_the_program_is_still_raised(tmp_path: Path) -> None:
    head = "os.remove('old.pt')\ntry: open('missing'); sys.exit('no error')\nexcept FileNotFoundError: pass"
    assert run(tmp_path, head) == ["os.remove of old.pt"]


def test_no_message_is_sent_and_no_row_is_added(tmp_path: Path) -> None:
    set_up = "ours, theirs = socket.socketpair(); base = sqlite3.connect(':memory:'); base.execute('create table t(a)')"
    head = "ours.sendall(b'again'); ours.send(b'again'); base.execute('insert into t values (1)').fetchall()"
    body = "ours.send(b'new'); assert (theirs.recv(99), list(base.execute('select * from t'))) == (b'new', [])"
    assert len(run(tmp_path, head, set_up=set_up, body=body)) == 3


def test_a_request_may_read_but_not_change(tmp_path: Path) -> None:
    set_up = """
        import http.server, urllib.request
        class Handler(http.server.BaseHTTPRequestHandler):
            def answer(self):
                seen.append(self.command); self.send_response(204); self.end_headers()
            do_GET = do_PUT = do_POST = do_DELETE = answer
        seen, server = [], http.server.HTTPServer(('127.0.0.1', 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f'http://127.0.0.1:{server.server_port}/model?token=secret'
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        def ask(method):
            with opener.open(urllib.request.Request(url, method=method), timeout=30) as response:
                return response.status
    """
    head = "assert ask('GET') == 204; ask('PUT'); ask('POST'); ask('DELETE')"
    refused = run(tmp_path, head, set_up=set_up, body="ask('POST'); assert seen == ['GET', 'POST'], seen")
    assert refused == [f"the request {method} /model" for method in ("PUT", "POST", "DELETE")]


def test_a_resume_can_rewrite_more_files_than_may_be_open(tmp_path: Path) -> None:
    set_up = """
        import resource
        resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
        for number in range(300):
            pathlib.Path(f"{number}.txt").write_text("old")
    """
    head = """
        for number in range(300):
            with open(f"{number}.txt", "w") as file:
                file.write("new")
        log = open("old.pt", "w")
    """
    body = "log.write(' and on'); log.close()"
    assert run(tmp_path, head, set_up=set_up, body=body) == []
    assert files(tmp_path) == OLD | {"old.pt": "old and on"} | {f"{number}.txt": "old" for number in range(300)}
