"""The agent's side of code versions. ``lmres.adapters.code`` is the worker's side.

- ``keeper``: follows the plans, and prepares the launch of workers.
- ``version``: one version on this node, and its exchange with the other nodes.
- ``staging``: copies the disk into a new version.
- ``disk``: compares a version with the disk.
- ``command``: finds the script and the arguments in a worker's command.
- ``summary``: what ``lmres status`` shows.
"""
