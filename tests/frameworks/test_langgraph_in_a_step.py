"""The recipe in docs/runs.md repeats no finished node of a graph when its step runs again."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from langgraph.graph import MessagesState, StateGraph

from agi.core.dht import TEXT, SyncDHTClient
from agi.core.dht.integrations.langgraph import DHTSaver

PAGE = (Path(__file__).parents[2] / "docs/runs.md").read_text(encoding="utf-8")
(RECIPE,) = [each for each in re.findall(r"^```python\n(.*?)^```", PAGE, re.M | re.S) if "from langgraph" in each]


@pytest.mark.parametrize("failing", ["first", "second", "after the graph"])
def test_a_graph_resumes_in_its_step(failing, nodes, capsys):
    names = {}
    exec(RECIPE.replace("./state", nodes), names)
    assert capsys.readouterr().out == "Hello.\n"
    calls = []

    def call(name):
        calls.append(name)
        if name == failing and calls.count(name) == 1:
            raise OSError

    def node(name):
        def reply(state):
            call(name)
            return {"messages": [("ai", f"{name} of {state['messages'][-1].content}")]}

        return name, reply

    def run_graph(*arguments, documented=names["run_graph"]):
        answer = documented(*arguments)
        call("after the graph")
        return answer

    with SyncDHTClient.open(nodes) as client:
        chats = client.queue("chats", codec=TEXT)
        builder = StateGraph(MessagesState).add_sequence([node("first"), node("second")]).set_entry_point("first")
        names.update(chats=chats, graph=builder.compile(DHTSaver(client)), run_graph=run_graph)
        for text in ("one", "two"):  # Both jobs have the same id.
            run = chats.submit(text, key=failing, if_changed="rerun")
            chats.work(names["chat"], idle=0)
            assert run.result() == f"second of first of {text}"
    assert sorted(calls) == sorted([failing, *2 * ["first", "second", "after the graph"]])
