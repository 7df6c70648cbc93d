"""The programs of `examples/` that need a framework survive the node that they kill."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"

pytestmark = pytest.mark.timeout(420)  # Models are slow when other tests share the processors.


@pytest.mark.parametrize(
    ("name", "last"),
    [
        ("langgraph_agent.py", "sent"),
        ("langgraph_memory.py", "You like tea."),
        ("langchain_cache.py", "As many as I was paid to count."),
        ("openai_agents_chat.py", "agent: Your name is Ada. (4 items are kept)"),
        ("claude_agent_session.py", "assistant: ... four, five."),
        ("tools.py", "second answers: rain"),
        ("tune.py", "60 of 60 trials are complete"),
        ("share_results.py", "this job found [25, 1229, 9592]"),
        ("workflow.py", "results: [0.0, 0.19, 0.38, 0.57]"),
        ("limit_calls.py", "10 questions answered, at most 3 at a time"),
    ],
)
def test_example_survives_a_killed_node(name: str, last: str) -> None:
    done = subprocess.run([sys.executable, EXAMPLES / name], capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr, done.stdout.splitlines()[-1]) == (0, "", last), done.stdout
    assert "(a node was killed" in done.stdout


def test_a_training_job_resumes_from_its_checkpoint() -> None:
    """`agi-dht launch` reports on stderr."""
    program = [sys.executable, EXAMPLES / "checkpoint.py"]
    done = subprocess.run(program, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done.stderr
    assert "were killed)\nresuming at step " in done.stdout
    assert done.stdout.endswith("learned y = 3.0x\n")


@pytest.mark.skipif(find_spec("onnxruntime") is None, reason="this environment has no onnxruntime")
def test_example_answers_questions_from_the_documentation() -> None:
    """It downloads a model, which reports its progress on stderr."""
    program = [sys.executable, EXAMPLES / "answer_from_docs.py"]
    done = subprocess.run(program, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done.stderr
    assert "(a node was killed" in done.stdout
    assert "docs/security.md" in done.stdout
