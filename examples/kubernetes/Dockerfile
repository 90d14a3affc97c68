# The image of jobset.yaml and trainer.yaml. Build it in the folder with train.py, into which README.md puts lmres.
# The release of Debian fixes the version of etcd, which is 3.5.16 here.
FROM python:3.12-slim-trixie

# etcd lets a run survive the loss of any pod. torch.compile needs g++.
# NCCL needs the others for InfiniBand and RoCE; without them it silently uses TCP.
RUN apt-get update \
    && apt-get install -y --no-install-recommends etcd-server g++ libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*

# torch has a layer of its own, because it is large. Its wheel brings CUDA and NCCL; the driver comes from the host.
COPY wheels/constraints.txt /wheels/
RUN pip install --no-cache-dir -c /wheels/constraints.txt torch numpy
# The extra gpu is for the health checks of GPUs.
COPY wheels/*.whl /wheels/
RUN pip install --no-cache-dir -c /wheels/constraints.txt "$(echo /wheels/lmres-*.whl)[gpu,observe]"
# Install what your program needs here.

WORKDIR /app
COPY . .
ENV PYTHONUNBUFFERED=1
# GKE mounts the driver and nvidia-smi here, and leaves it to the image to find them.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin
# Root, as in the manifests: only root gets the capability IPC_LOCK.
USER 0:1000
# No shell: lmres must be the first process, or it does not get SIGTERM.
ENTRYPOINT ["lmres", "run"]
