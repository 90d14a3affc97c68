"""Make a worker use the job's own version of the program's files, whatever is on the disk by now.

A file is copied when a worker first uses it (``lmres.link.code``), and later workers get the copy under the same path.

- ``selection``: which paths can belong to the program.
- ``session``: decides for each access between the copy and the disk.
- ``main_script``, ``modules``, ``files``, ``listings``, ``source_lines``: the patches that intercept accesses.
- ``install``: installs the patches, also in the children that ``multiprocessing`` spawns.

These modules are imported before the program starts, so they must not import anything slow.
"""
