"""The fixtures for tests that start command lines."""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import PRELUDE, CommandLine
from tests.helpers.harness import nothing_is_left, saves_spares


@pytest.fixture
def command(request, tmp_path):
    """Start command lines with this script on the module's cluster; afterwards none of their processes may be left.

    In a line, HERE stands for the test's folder, and LOGS for its log directory. In a nightly test, LOGS also adds
    `--spares 0`.
    """
    name = next((one for one in ("changing_nodes", "two_nodes", "gpu_node") if one in request.fixturenames), "one_node")
    cluster = request.getfixturevalue(name)
    lines: list[CommandLine] = []
    (tmp_path / "train.py").write_text(PRELUDE)
    log_options = f"--log-dir {tmp_path / 'runs'}"
    if saves_spares(request):
        log_options += " --spares 0"

    def start(line: str, script: str = "", *, name: str = "train.py", **more) -> CommandLine:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(script if name.endswith(".sh") else PRELUDE + script)
        path.chmod(0o755)
        line = line.replace("LOGS", log_options).replace("HERE", str(tmp_path))
        line = line.replace("ADDRESS", cluster.address)
        lines.append(CommandLine(cluster, tmp_path, line.split(), **more))
        return lines[-1]

    yield start
    for line in lines:
        line.end()
    nothing_is_left(tmp_path / "runs")
