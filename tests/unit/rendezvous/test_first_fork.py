"""The first workers are forked only if the program's source shows that it cannot affect the imports of torch."""

import sys
from pathlib import Path

import pytest

from lmres.rendezvous.workers.first_fork import may_fork_first_workers
from lmres.rendezvous.workers.fork_safety import WorkerLaunch

WRITE = "import os\nos.environ['TORCHINDUCTOR_CACHE_DIR'] = 'cache'\n"
PLAIN = {
    "only torch": {"train.py": "import torch"},
    "the usual head": {"train.py": '"""Trains."""\nimport os\nimport numpy as np\nfrom torch import nn\nimport lmres'},
    "reads": {"train.py": "import torch, os\nos.environ['A'], os.environ.get('B'), 'C' in os.environ, os.path.sep"},
    "own modules": {
        "train.py": "import torch, a",
        "a.py": "import b.c",
        "b/__init__.py": "from . import c",
        "b/c.py": "",
    },
}
OTHERS = {
    "no torch": {"train.py": "import os"},
    "code before torch": {"train.py": "import warnings\nwarnings.simplefilter('ignore')\nimport torch"},
    "an own module before torch": {"train.py": "import a\nimport torch", "a.py": ""},
    "one with a standard name": {"train.py": "import trace\nimport torch", "trace.py": "print()"},
    "a write": {"train.py": f"import torch\n{WRITE}"},
    "a default": {"train.py": "import torch, os\nos.environ.setdefault('A', '1')"},
    "an alias": {"train.py": "import torch, os\nenv = os.environ"},
    "an imported alias": {"train.py": "import torch\nfrom os import environ as env"},
    "a write in an own module": {"train.py": "import torch, a", "a.py": WRITE},
    "a write in a package": {"train.py": "import torch, a", "a/__init__.py": "", "a/b/c.py": WRITE},
    "another package": {"train.py": "import torch\ndef main():\n    import dotenv"},
    "an import by name": {"train.py": "import torch\n__import__('dotenv')"},
    "another path": {"train.py": "import torch, sys\nsys.path.insert(0, 'vendor')"},
    "a syntax error": {"train.py": "import torch\n("},
    "no script": {},
}


@pytest.mark.parametrize("name", [*PLAIN, *OTHERS])
def test_which_programs_are_forked(tmp_path: Path, name: str) -> None:
    for file, text in (PLAIN | OTHERS)[name].items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
    launch = WorkerLaunch(args=(sys.executable, "-u", str(tmp_path / "train.py")), env={"PYTHONPATH": "bootstrap"})
    assert may_fork_first_workers(launch) == (name in PLAIN)
