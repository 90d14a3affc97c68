# Fork the first workers too, so that tests with a forked agent import torch only once.
schema_version: 1
workers: {preload: true}
