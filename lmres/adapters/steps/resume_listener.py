"""The events through which a resumer steers a restarted program to its resume step."""

from types import FrameType

import torch

from lmres.adapters.steps.listeners import ForwardArguments
from lmres.gemini.client.mapped import RestoredSnapshot


class ResumeListener:
    """Steers a restarted program to its resume step. It receives events until it calls ``start_training``."""

    def before_module(self, module: torch.nn.Module) -> None:
        """Handle a module call by the program, whether or not it is a training forward."""

    def before_recording(self) -> None:
        """Handle the start of a CUDA graph's recording. Module calls in the recording are not reported."""

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Handle the start of a training forward."""

    def on_step_in_loop(self) -> None:
        """Handle an optimizer step in a loop that contains training forwards."""

    def on_program_end(self) -> None:
        """Handle a successful exit of the program."""

    def on_explicit_start(self) -> None:
        """Handle the program's declaration that it starts its loop at the resume step by itself."""

    def hand_over(self) -> RestoredSnapshot:
        """End the resume during the setup, because something else takes over. Return the snapshot."""
        raise NotImplementedError

    def stop(self) -> None:
        """Abandon the resume, because the program has failed or this process is a forked child."""
