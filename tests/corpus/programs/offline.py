"""Import this before a public trainer: it turns off hubs and telemetry, and stands in for the clients of clouds, which
the trainers import and do not use here."""

import os
import sys
from importlib.machinery import ModuleSpec
from unittest import mock

CLIENTS = """boto3 boto3.dynamodb boto3.session google.api_core.exceptions google.auth.exceptions google.auth
    google.cloud google.cloud.storage.blob google.cloud.storage.retry kagglehub kagglehub.auth kagglehub.exceptions
    kagglehub.handle mcli"""

os.environ.update(
    HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", LITDATA_DISABLE_VERSION_CHECK="1", MOSAICML_PLATFORM="false"
)
for name in CLIENTS.split():
    sys.modules.setdefault(name, mock.MagicMock(__spec__=ModuleSpec(name, None)))
