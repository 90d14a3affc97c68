"""The list of all public Python names. Everything else in ``lmres`` is internal.

``tests/reference.py`` generates ``docs/reference/api.md`` from this list. ``tests/unit/project/test_public_api.py``
checks that each name can be imported and is compatible with its pinned signature in ``tests/public_api.txt``.

To make a name public, add it here, then run ``python -m tests.signatures`` and ``bash tests/fix.sh``. Remove or change
a released name only where users gain: delete its lines in ``tests/public_api.txt``, and add the upgrade step to the
changelog.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

NamesByModule = Mapping[str, str]
"""For each module, its names, separated by spaces."""


@dataclass(frozen=True, kw_only=True)
class ApiSection:
    """A section of the API page.

    Attributes:
        title: The heading.
        intro: The Markdown text below the heading.
        documented: The names that the page shows with their docstrings.
        summarized: The classes that the page shows with their module's docstring, and the names of their methods.
        listed: The names that the page only lists in a table.
    """

    title: str
    intro: str = ""
    documented: NamesByModule = field(default_factory=dict)
    summarized: NamesByModule = field(default_factory=dict)
    listed: NamesByModule = field(default_factory=dict)

    def paths(self) -> list[str]:
        """Return all names of the section, as ``module:name``."""
        return import_paths(self.documented) + import_paths(self.summarized) + import_paths(self.listed)


def import_paths(names_by_module: NamesByModule) -> list[str]:
    """Return each name as ``module:name``."""
    return [f"{module}:{name}" for module, names in names_by_module.items() for name in names.split()]


SECTIONS = (
    ApiSection(
        title="In a training program",
        documented={"lmres": "enable session", "lmres.adapters.session": "Session"},
        listed={"lmres": "__version__", "lmres.errors": "ConfigError LmresError ProgramError"},
    ),
    ApiSection(
        title="An adapter for your own trainer",
        intro="Import `Framework` from `lmres.adapters.frameworks.interface`. `help(Framework)` describes its members.",
        summarized={"lmres.adapters.spi.framework": "Framework"},
        listed={
            "lmres.adapters.any_source": "any_source",
            "lmres.adapters.frameworks.interface": "Framework",
            "lmres.adapters.spi.engine": "AddedStates Engine Forwards Memory Position",
        },
    ),
    ApiSection(
        title="The torchft API",
        intro=(
            "These modules follow those of torchft, so use its documentation together with\n"
            "[the differences](../torchft.md#differences-from-torchft). The docstrings, as in `help(Manager)`,\n"
            'describe each argument. The "baby" groups for gloo and NCCL are aliases of the plain ones.'
        ),
        listed={
            "lmres.quorum": (
                "DiLoCo DistributedDataParallel DistributedSampler LocalSGD Manager Optimizer ProcessGroupBabyNCCL "
                "ProcessGroupBabyXCCL ProcessGroupGloo ProcessGroupNCCL ProcessGroupXCCL "
                "checkpointing coordination data ddp local_sgd manager optim process_group"
            ),
            "lmres.quorum.checkpointing": "CheckpointTransport HTTPTransport PGTransport",
            "lmres.quorum.checkpointing.http_transport": "HTTPTransport",
            "lmres.quorum.checkpointing.pg_transport": "PGTransport",
            "lmres.quorum.checkpointing.transport": "CheckpointTransport",
            "lmres.quorum.collectives.unpickling": "NotLoadable",
            "lmres.quorum.coordination": "LighthouseServer LighthouseClient Quorum QuorumMember Timestamp",
            "lmres.quorum.data": "DistributedSampler",
            "lmres.quorum.ddp": "DistributedDataParallel PureDistributedDataParallel",
            "lmres.quorum.local_sgd": "LocalSGD DiLoCo extract_local_tensor",
            "lmres.quorum.manager": "Manager WorldSizeMode",
            "lmres.quorum.optim": "Optimizer OptimizerWrapper",
            "lmres.quorum.process_group": (
                "ProcessGroup ProcessGroupGloo ProcessGroupNCCL ProcessGroupDummy ProcessGroupWrapper "
                "ErrorSwallowingProcessGroupWrapper ManagedProcessGroup ReconfigureOptions "
                "create_store_client reconfigure_with_store "
                "ProcessGroupBabyGloo ProcessGroupBabyNCCL ProcessGroupBabyXCCL ProcessGroupXCCL"
            ),
        },
    ),
    ApiSection(
        title="Scripting",
        intro=(
            "These names start a local test cluster, simulate a fleet, observe a run, and read policies. The packages\n"
            "`lmres.drill`, `lmres.fleet` and `lmres.observer` each have an example in their docstring."
        ),
        listed={
            "lmres.cli.main": "main",
            "lmres.drill.cluster": "C10D Cluster ClusterError Node exit_on_signals wait_until",
            "lmres.fleet.faults": "DAY_S RATES drawn",
            "lmres.fleet.losses": "Times restarting",
            "lmres.fleet.slots": "interruptions",
            "lmres.observer.client": "NoAnswer NoSuchRun NothingListens Observer RunAddress",
            "lmres.observer.event_files": "read_events",
            "lmres.observer.events": "incidents_of_events",
            "lmres.observer.incidents": "incidents_of_run",
            "lmres.policy": (
                "Policy diff_policies parse_policy policy_digest policy_schema policy_to_dict policy_to_yaml"
            ),
            "lmres.policy.schema": "Recovery",
            "lmres.rendezvous.phases": "PHASES",
            "lmres.rendezvous.plugin": "get_handler",
        },
    ),
)

PUBLIC_PATHS = [path for section in SECTIONS for path in section.paths()]
