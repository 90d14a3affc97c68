"""Run ``faulty.py`` from a module that pretends to be a future version of TorchTitan. With ``NAME_IS_GONE``
that version lacks a module that the adapter patches."""

import os
import runpy
import sys
import types

framework = sys.modules["torchtitan"] = types.ModuleType("torchtitan")
vars(framework).update(__version__="99.0", run=runpy.run_module)
if "NAME_IS_GONE" in os.environ:
    framework.__path__ = [os.path.dirname(__file__)]
exec("run('faulty', run_name='__main__')", vars(framework))
