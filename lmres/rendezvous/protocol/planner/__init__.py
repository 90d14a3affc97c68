"""The planner: pure functions that compute a run's next plan from the records in the store.

Start with ``decide.py``, which decides for one worker group. ``replicas.py`` applies its rules to each replica group in
``mode: quorum``, and ``decisions.py`` defines the inputs and results. Throughout the package, ``newest`` is the newest
committed plan, which describes the current generation.
"""
