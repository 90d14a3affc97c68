"""The choices of the axis ``library``: the classes of ``objects``, and one whose state lmres cannot read.

A complete checkpoint has a pickle of the object, if it has one.
"""

from dataclasses import replace

from tests.generated.objects.classes import CLASSES
from tests.generated.snippets import Snippet

_PICKLED = {"save": "pickle.dumps($tracked)", "load": "$tracked = pickle.loads(part)"}
_WITHOUT_PICKLE = {
    "queue.PriorityQueue": {"save": "list($tracked.queue)", "load": "for item in part:\n    $tracked.put(item)"},
    "itertools.cycle": {
        "save": "$step // STEPS",
        "load": CLASSES["itertools.cycle"].setup + "\nfor _ in range(part):\n    next($tracked)",
    },
}

LIBRARIES = {
    "none": Snippet(weight=35),
    **{name: replace(snippet, **_WITHOUT_PICKLE.get(name, _PICKLED)) for name, snippet in CLASSES.items()},
    "unreadable": Snippet(
        weight=1.5,
        setup="$tracked = hashlib.sha256()",
        step="$tracked.update(str(value).encode())",
        value="$tracked.digest()[0] / 256",
    ),
    "ignored": Snippet(
        weight=1.5,
        definitions="CHECKSUM = hashlib.sha256()",
        step="CHECKSUM.update(str(value).encode())",
        policy="recovery.ignore: [CHECKSUM]",
    ),
}
