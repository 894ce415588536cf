"""Tests how tools/bench/scripts/instructions.py reads the counts of valgrind, and compares them with its goals."""

import importlib.util
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "tools/bench/scripts/instructions.py"


@pytest.fixture
def script():
    spec = importlib.util.spec_from_file_location("instructions", SCRIPT)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_each_metric_finds_only_its_own_count(script):
    instructions, allocations = script.METRICS
    callgrind_log = "==7== Events    : Ir\n==7== Collected : 123456789\n"
    memcheck_log = "==7==   total heap usage: 1,027 allocs, 1,020 frees, 9,876 bytes allocated\n"

    assert re.search(instructions.log_pattern, callgrind_log)[1] == "123456789"
    assert re.search(allocations.log_pattern, memcheck_log)[1] == "1,027"
    assert re.search(allocations.log_pattern, callgrind_log) is None


@pytest.mark.parametrize(
    ("client_costs", "cells"),
    [
        ({"instructions": 99, "allocations": 0}, "| 1,400 + 99 | met | 0.0090 + 0.0000 | met |"),
        ({"instructions": 101, "allocations": 0.002}, "| 1,400 + 101 | **missed** | 0.0090 + 0.0020 | **missed** |"),
    ],
)
def test_a_goal_applies_to_the_sum_of_both_sides(script, tmp_path, capsys, client_costs, cells):
    costs = {"broker": {"instructions": 1400, "allocations": 0.009}, "client": client_costs}
    script.per_record_end_to_end = lambda _args, _workload, metric, side: costs[side][metric.name]
    for name in ("aklight", "aklight-bench"):
        (tmp_path / name).touch()

    script.print_end_to_end(SimpleNamespace(programs=tmp_path))

    assert capsys.readouterr().out.splitlines()[-1].endswith(cells)
