"""Find the iterations of a program that calls ``lmres.enable``, but not ``Session.end_step``."""
