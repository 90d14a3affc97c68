"""The trial of ``lmres doctor --gpu`` whose forward and backward passes are a CUDA graph."""

from tests.gpu import training

if __name__ == "__main__":
    training.main(["graph"])
