"""Traces over OTLP: a build with the feature `otlp` tells a collector which node did what for a request.

The collector is a few lines of Python over OpenTelemetry's own protocol (grpcio and opentelemetry-proto of PyPI).
"""

import os
import subprocess
from concurrent import futures

import pytest
from cluster import ROOT, Cluster, Failed, check, note, wait_until

TRACE, CLIENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


def build():
    folder = os.path.join(ROOT, "target", "otlp")
    subprocess.run(["cargo", "build", "--locked", "--quiet", "--features", "otlp", "--target-dir", folder], cwd=ROOT,
                   stdin=subprocess.DEVNULL, check=True)
    return os.path.join(folder, "debug", "a3")


def collector(spans):
    """A server that puts each span with its node into the list; returns it and its port."""
    # With fork support, gRPC starts its threads again in each child, which can abort before it becomes a node.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    import grpc
    from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as messages
    from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service

    class Collector(service.TraceServiceServicer):
        def Export(self, request, context):
            for of_node in request.resource_spans:
                node = {a.key: a.value.string_value for a in of_node.resource.attributes}["service.instance.id"]
                spans.extend((node, span) for scope in of_node.scope_spans for span in scope.spans)
            return messages.ExportTraceServiceResponse()

    server = grpc.server(futures.ThreadPoolExecutor(2))
    service.add_TraceServiceServicer_to_server(Collector(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    return server, port


@pytest.mark.no_program
@pytest.mark.builds
def test_traces():
    executable = build()
    spans = []
    server, port = collector(spans)
    os.environ.update(OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{port}", OTEL_BSP_SCHEDULE_DELAY="200")
    with Cluster(rf=2, executable=executable) as cluster:
        asked = cluster.nodes[0]
        for i in range(16):  # Some of the 16 keys have their home replicas on other nodes.
            name = {"X-Request-Id": f"traced-{i}", "traceparent": f"00-{TRACE}-{CLIENT}-01"}
            for key, headers in ((f"plain-{i}", name), (f"condition-{i}", {**name, "If-None-Match": "*"})):
                answer = asked.put(key, b"x", headers)
                if answer.status != 201:
                    raise Failed(f"PUT {key}: {answer}")

        def ours():
            return [(node, span) for node, span in list(spans) if span.trace_id.hex() == TRACE]

        wait_until("all three nodes tell of the client's trace", lambda: {node for node, _ in ours()} == {"n1", "n2", "n3"}, 15)
        first = {span.span_id: span for node, span in ours() if node == asked.name}
        parents = {span.parent_span_id.hex() for span in first.values()}
        check(CLIENT in parents, f"{asked.name}'s spans stand under the client's")
        wait_until("the others' spans stand under it", lambda: all(
            any(other == node and span.parent_span_id in first for other, span in ours()) for node in ("n2", "n3")), 15)
        note(f"those of n2 and n3 under {asked.name}'s, {len(ours())} spans in all")
        before = len(spans)
        asked.put("last", b"x", {"traceparent": f"00-{TRACE}-{CLIENT}-01"})
        check(asked.stop() == 0, f"{asked.name} stops")
        check(len(spans) > before, "and sends what is left before it ends")
        silent = [s for _, s in list(spans) if s.trace_id.hex() != TRACE and s.name != "request"]
        check(not silent, "nothing but requests is exported")
    server.stop(0)
