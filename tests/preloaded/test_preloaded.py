"""The preloaded Python behaves as an ordinary one."""

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.preloaded import python

pytestmark = [pytest.mark.processes, pytest.mark.skipif(python() == sys.executable, reason="no server runs")]

DESCRIBE = """
import atexit, json, os, sys
atexit.register(print, "at exit", file=sys.stderr)
print(json.dumps([__name__, sys.argv, sys.path, os.getcwd(), os.getppid(), os.environ["GIVEN"], input()]))
sys.exit(3)
"""


@pytest.mark.parametrize("program", [["-c", DESCRIBE], ["-m", "describe"], ["-u", "describe.py"]], ids=lambda x: x[0])
def test_a_program_gets_the_same_arguments_paths_variables_streams_and_exit_code(program, tmp_path):
    (tmp_path / "describe.py").write_text(DESCRIBE)
    environment = os.environ | {"GIVEN": "1", "PYTHONPATH": str(tmp_path / "own")}
    options = {"cwd": tmp_path, "env": environment, "input": "typed", "capture_output": True, "text": True}
    ordinary, preloaded = (subprocess.run([each, *program, "a b"], **options) for each in (sys.executable, python()))
    assert json.loads(preloaded.stdout) == json.loads(ordinary.stdout)
    assert (preloaded.returncode, preloaded.stderr) == (ordinary.returncode, ordinary.stderr) == (3, "at exit\n")


def test_torch_is_preloaded_in_the_children_too_but_this_package_is_not():
    child = "import sys; print('torch' in sys.modules, 'lightning_slowmo' in sys.modules)"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    assert subprocess.check_output([python(), "-c", parent], text=True) == "True False\n"


def test_the_children_of_multiprocessing_are_preloaded_and_not_isolated():
    child = "'torch' in __import__('sys').modules, __import__('sys').flags.isolated"
    parent = "import multiprocessing; pool = multiprocessing.get_context('forkserver').Pool(1)"
    parent += f"; print(*pool.apply(eval, [{child!r}]))"
    assert subprocess.check_output([python(), "-c", parent], text=True) == "True 0\n"


def test_an_option_of_the_interpreter_gets_an_ordinary_one():
    program = "import sys; print('torch' in sys.modules, sys.prefix)"
    assert subprocess.check_output([python(), "-X", "utf8", "-c", program], text=True) == f"False {sys.prefix}\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_the_program(number):
    program = "import os, time; print(os.getpid(), flush=True); time.sleep(60)"
    with subprocess.Popen([python(), "-c", program], stdout=subprocess.PIPE) as process:
        fork = psutil.Process(int(process.stdout.readline()))
        process.send_signal(number)
        assert process.wait(30) == -number
        fork.wait(30)
