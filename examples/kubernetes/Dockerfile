# The image of jobset.yaml and trainer.yaml. Build it in the folder with train.py, into which README.md puts lmres.
FROM python:3.12-slim

# torch.compile needs a compiler; without it, remove these lines.
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*

# torch has a layer of its own, because it is large. Its wheel brings CUDA and NCCL; the driver comes from the host.
COPY wheels/constraints.txt /wheels/
RUN pip install --no-cache-dir -c /wheels/constraints.txt torch numpy
COPY wheels/*.whl /wheels/
RUN pip install --no-cache-dir -c /wheels/constraints.txt /wheels/*.whl prometheus-client rich
# Install what your program needs here.

WORKDIR /app
COPY . .
ENV PYTHONUNBUFFERED=1
USER 1000:1000
# No shell: torchrun must be the first process, or it does not get SIGTERM.
ENTRYPOINT ["torchrun"]
