"""Starts the cluster for the tests of this folder."""

import pytest

from tests.slurm import cluster


@pytest.fixture(scope="module")
def daemons(module_environment, pytestconfig):
    if missing := cluster.missing_programs():
        message = f"{', '.join(missing)} not found: sudo apt-get install slurmctld slurmd slurm-client munge"
        if pytestconfig.option.markexpr == "slurm":  # `make slurm` must not pass without having tested
            pytest.exit(message, returncode=1)
        pytest.skip(message)
    with cluster.running():
        yield


@pytest.fixture(autouse=True)
def empty_queue(daemons, ordinary_python):
    yield
    cluster.cancel_all_jobs()
