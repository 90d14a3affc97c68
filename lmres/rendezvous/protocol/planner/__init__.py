"""Turn the records of a run into its next plan (``decide``). Pure."""
