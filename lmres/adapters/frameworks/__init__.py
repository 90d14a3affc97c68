"""What lmres knows about training frameworks: one file for each, behind one interface (``spi.framework``).

| file | framework |
| --- | --- |
| `interface.py` | where a user's own adapter finds the base class, whose defaults describe plain PyTorch |
| `ddp.py` | torch's ``DistributedDataParallel`` |
| `fsdp2.py` | torch's ``fully_shard``, also with replicas (HSDP) |
| `lightning.py` | Lightning; `lightning_table.py` continues the table of its ``CSVLogger``, `lightning_jump.py` jumps |
| `accelerate.py` | Accelerate |
| `deepspeed.py` | DeepSpeed |
| `megatron.py` | Megatron Core |
| `torchtitan.py` | TorchTitan; `torchtitan_jump.py` jumps |
| `transformers.py` | Transformers; `transformers_jump.py` jumps |

``own.py`` attaches an adapter that a user has written (``adapter`` in the policy). ``checkpoints.py`` lets a framework
begin at its own checkpoint. To support another framework here, add a file with a subclass, and its name to
``builtin.FRAMEWORKS``.
"""
