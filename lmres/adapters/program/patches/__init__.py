"""The functions of torch that are patched, so that the engine sees forwards, backwards and steps.

Each module installs its patches once, after torch was imported. A patch asks ``is_compiling`` first, so a compiler that
traces the program never sees it. Only the worker process is patched, and a forked child switches the patches off.
"""
