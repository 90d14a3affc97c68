"""Run ``faulty.py`` from a module that pretends to be a future version of TorchTitan."""

import runpy
import sys
import types

framework = sys.modules["torchtitan"] = types.ModuleType("torchtitan")
vars(framework).update(__version__="99.0", run=runpy.run_module)
exec("run('faulty', run_name='__main__')", vars(framework))
