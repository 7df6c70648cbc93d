"""Generates the Grafana dashboards from the tables below.

.venv/bin/python scripts/dashboards.py configs/monitoring/grafana
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, NamedTuple

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import TooltipDisplayMode
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    DashboardLinkType,
    DataSourceRef,
    FieldColorModeId,
    Threshold,
    ValueMap,
    ValueMappingResult,
    VariableRefresh,
)


class Chart(NamedTuple):
    """One panel: a time series, or a single number if `colours` is set.

    Attributes:
        queries: PromQL -> legend. @ is replaced by the selector for the chosen nodes.
        colours: the colours for 0 and for values of at least 1.
        words: value -> the text to display instead.
        across: the number of charts per row.
    """

    title: str
    unit: str
    queries: dict[str, str]
    text: str = ""
    colours: tuple[str, ...] = ()
    words: dict[int, str] = {}
    across: int = 3


def p99(metric: str, label: str) -> str:
    return f"histogram_quantile(0.99, sum by (le, {label}) (rate({metric}_seconds_bucket{{@}}[$__rate_interval])))"


def rate(metric: str, *labels: str) -> str:
    each = f"rate({metric}_total{{@}}[$__rate_interval])"
    return f"sum by ({', '.join(labels)}) ({each})" if labels else f"sum({each})"


GROWS = ("red", "green")
CLUSTER = {
    "Health": [
        Chart("Replication", "none", {"min(dht_replication_whole{@})": ""},
              "See /readyz or agi-dht status for details.", GROWS, {0: "under-replicated", 1: "fully replicated"}),
        Chart("Failures tolerated now", "none", {"min(dht_failures_tolerated{@})": ""},
              "How many more nodes can fail, in the worst case, with every key keeping its quorum.", GROWS),
        Chart("Ready nodes", "none", {"sum(dht_ready{@})": ""}, colours=GROWS),
        Chart("Unreachable nodes", "none", {"count(up{@} == 0) or vector(0)": ""}, colours=("green", "red")),
        Chart("Replication lag", "s", {"dht_replication_lag_seconds{@}": "{{instance}}"},
              "The age of the oldest write that a replica is known to be missing.", across=2),
        Chart("Pending hints", "none", {"dht_hints_pending{@}": "{{instance}}"}, across=2),
    ],
    "Client requests": [
        Chart("Request rate", "ops", {rate("dht_client_operations", "operation"): "{{operation}}"}),
        Chart("Latency, p99", "s", {p99("dht_client_operation_duration", "operation"): "{{operation}}"},
              "Latency as seen by the caller, including retries."),
        Chart("Error rate", "ops", {rate("dht_client_errors", "error"): "{{error}}"},
              "docs/reference/errors.md describes each error."),
    ],
    "Sources of latency": [
        Chart("Wait for disk reads, p99", "s",
              {p99("dht_read_wait", "instance") + " >= 0 or 0 * sum by (instance) (dht_read_wait_seconds_count{@})":
               "{{instance}}"},
              "Zero while the data that is read fits in memory."),
        Chart("Disk sync latency, p99", "s", {p99("dht_sync_duration", "instance"): "{{instance}}"}),
        Chart("Event loop lag, p99", "s", {p99("dht_event_loop_lag", "instance"): "{{instance}}"},
              "How long work is delayed because the process is busy."),
        Chart("CPU usage", "percentunit",
              {"rate(process_cpu_seconds_total{@}[$__rate_interval])": "{{instance}}"},
              "A node uses one core, and a little more for disk I/O."),
    ],
    "Capacity": [
        Chart("Free disk space", "percentunit", {"dht_disk_free_bytes{@} / dht_disk_bytes{@}": "{{instance}}"}),
        Chart("Memory", "bytes", {"process_resident_memory_bytes{@}": "{{instance}}"}),
        Chart("Records", "none", {"dht_records{@}": "{{instance}}"}, "Includes tombstones."),
    ],
    "Garbage collection": [
        Chart("Backlog", "none", {"dht_tombstones{@}": "{{instance}}"},
              "The deleted and expired keys that the last collection left."),
        Chart("Removed per second", "ops",
              {rate("dht_reclaimed_keys"): "plain keys", rate("dht_registers_retired"): "consensus keys",
               rate("dht_orphaned_parts_deleted"): "orphaned parts"}),
        Chart("Writes delayed per second", "ops", {rate("dht_reclaim_delayed_writes", "instance"): "{{instance}}"},
              "A node slows conditional writes while its collection is behind."),
        Chart("Down peers that block collection", "none", {"dht_reclaim_blocking_peers{@}": "{{instance}}"},
              "Collection needs every replica of a token range.", across=2),
        Chart("Overdue background work", "s", {"max by (chore) (dht_chore_overdue_seconds{@})": "{{chore}}"},
              "A task counts as overdue while it runs, so minutes are normal.", across=2),
    ],
}  # fmt: skip
NODE = {
    "Requests": [
        Chart("Replica operations per second", "ops", {rate("dht_replica_operations", "operation"): "{{operation}}"}),
        Chart("Failed keys per second", "ops", {rate("dht_operation_failures", "operation"): "{{operation}}"},
              "Keys that this node coordinated. An unmet write condition is not a failure."),
        Chart("Replica latency, p99", "s", {p99("dht_replica_duration", "operation"): "{{operation}}"}),
        Chart("Unmet conditions per second", "ops", {rate("dht_refused", "error"): "{{error}}"}),
        Chart("In-flight requests", "bytes", {"dht_pending_bytes{@}": "bytes"}),
        Chart("Keys rejected by admission control per second", "ops", {rate("dht_overloaded"): "Overloaded"}),
    ],
    "Replication": [
        Chart("Hints per second", "ops",
              {rate("dht_hints_stored"): "stored", rate("dht_hints_replayed"): "replayed",
               rate("dht_hints_dropped"): "dropped"}),
        Chart("Records repaired per second", "ops", {rate("dht_repair_keys", "direction"): "{{direction}}",
                                                   rate("dht_read_repairs"): "read repair"}),
        Chart("Time since the last anti-entropy round", "s", {"dht_repair_round_age_seconds{@}": "age"}),
        Chart("Records received by rebalancing per second", "ops", {rate("dht_migration_keys"): "records"},
              "Data moves while members join, leave or change their weight."),
    ],
    "Members": [
        Chart("Members by state", "none", {"dht_members{@}": "{{status}}"}, "As seen by this node."),
        Chart("Failure detector events per minute", "none",
              {f"60 * {rate('dht_probes_failed')}": "failed probes", f"60 * {rate('dht_suspicions')}": "suspicions",
               f"60 * {rate('dht_false_deaths')}": "false positives"}),
        Chart("Connections and open files", "none", {"dht_links{@}": "links", "process_open_fds{@}": "open files"}),
    ],
}  # fmt: skip
SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")


def variable(name: str, query: str) -> dashboard.QueryVariable:
    made = dashboard.QueryVariable(name).query(query).datasource(SOURCE)
    return made.refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)


def panel(chart: Chart, number: int, nodes: str) -> Any:
    made: Any
    if chart.colours:
        steps = [Threshold(least, colour) for least, colour in zip((None, 1), chart.colours, strict=True)]
        made = stat.Panel().height(4).span(6).thresholds(dashboard.ThresholdsConfig().steps(steps))
        made = made.mappings([ValueMap({str(value): ValueMappingResult(word) for value, word in chart.words.items()})])
        made = made.color_scheme(dashboard.FieldColor().mode(FieldColorModeId.THRESHOLDS))
        made = made.reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    else:
        made = timeseries.Panel().height(8).span(24 // chart.across).min(0)
        made = made.tooltip(common.VizTooltipOptions().mode(TooltipDisplayMode.MULTI))
        made = made.legend(common.VizLegendOptions().show_legend(True))
    made = made.id(number).title(chart.title).description(chart.text).unit(chart.unit).datasource(SOURCE)
    for place, (query, legend) in enumerate(chart.queries.items()):
        target = prometheus.Dataquery().expr(query.replace("@", nodes)).legend_format(legend).ref_id("ABC"[place])
        made = made.with_target(target)
    return made


def build(name: str, title: str, rows: dict[str, list[Chart]], nodes: str, *more: dashboard.QueryVariable) -> str:
    made = dashboard.Dashboard(title).uid(name).tags(["agi-dht"]).time("now-1h", "now").refresh("30s").readonly()
    made = made.with_variable(dashboard.DatasourceVariable("datasource").type("prometheus"))
    for each in (variable("job", "label_values(dht_node_info, job)"), *more):
        made = made.with_variable(each)
    link = dashboard.DashboardLink("agi-dht").type(DashboardLinkType.DASHBOARDS).tags(["agi-dht"])
    made = made.link(link.keep_time(True).include_vars(True)).tooltip(DashboardCursorSync.CROSSHAIR)
    number = 0
    for row, charts in rows.items():
        number += 1
        made = made.with_row(dashboard.Row(row).id(number))
        for chart in charts:
            number += 1
            made = made.with_panel(panel(chart, number, nodes))
    return JSONEncoder(sort_keys=True, indent=1).encode(made.build()) + "\n"


def dashboards() -> dict[str, str]:
    """Returns the dashboards, keyed by file name."""
    one = variable("instance", 'label_values(dht_node_info{job="$job"}, instance)')
    return {
        "agi-dht.json": build("agi-dht", "agi-dht", CLUSTER, 'job="$job"'),
        "agi-dht-node.json": build("agi-dht-node", "agi-dht node", NODE, 'job="$job", instance="$instance"', one),
    }


if __name__ == "__main__":
    for name, text in dashboards().items():
        Path(sys.argv[1], name).write_text(text, encoding="utf-8")
