"""Adapters of a user that fail, each in another way."""

from lmres.adapters.frameworks.interface import Framework


class OfNoFramework:
    pass


class CannotBeCreated(Framework):
    def __init__(self):
        raise ValueError("no licence")


class CannotBeInstalled(Framework):
    def install(self, engine, forwards):
        self.after_import(engine, "common", lambda module: module.Trainer)


class FailsLater(Framework):
    def manages(self, module):
        return type(module).__name__ == "Dropout"

    def restore_internals(self, module, state):
        raise ValueError("no such layer")


class DoesNotFit(Framework):
    def is_used(self, roots):
        return True

    def install(self, engine, forwards):
        self.after_import(engine, "sys", lambda module: module.save, cost="exactness")
