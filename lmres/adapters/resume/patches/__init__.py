"""The functions of torch that are patched, so that the engine sees forwards, backwards and steps.

Each module installs its patches once, after torch was imported. A patch costs one test and one call. Only the worker
process is patched, and a forked child switches the patches off.
"""
