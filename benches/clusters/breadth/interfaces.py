"""The interfaces that workloads run through."""

from .clients.command_line import A3Command, Etcdctl
from .clients.etcd_grpc import EtcdGrpc
from .clients.javascript import JsEtcd, JsPackage, Keyv, Sessions
from .clients.python_package import DjangoCache, PythonPackage
from .clients.rest import LinearizableRest, Rest
from .trial import Interface

# Each call of a command starts a process.
COMMAND_CALLS = 5

REST = Interface("rest", Rest, helper=Rest)
LINEARIZABLE_REST = Interface("rest-linearizable", LinearizableRest, helper=Rest)
CLI = Interface("cli", A3Command, helper=Rest, calls=COMMAND_CALLS)
PYTHON = Interface("python", PythonPackage, helper=Rest)
JS = Interface("js", JsPackage, helper=Rest)

# Only an adapter knows how it encodes keys and values, so it is its own helper.
DJANGO = Interface("django", DjangoCache, helper=DjangoCache)
KEYV = Interface("keyv", Keyv, helper=Keyv)
SESSIONS = Interface("session", Sessions, helper=Sessions)

ETCD = Interface("etcd, gRPC in Python", EtcdGrpc, helper=EtcdGrpc, is_etcd=True)
JS_ETCD = Interface("etcd, gRPC in Node.js", JsEtcd, helper=EtcdGrpc, is_etcd=True)
ETCDCTL = Interface("`etcdctl`", Etcdctl, helper=EtcdGrpc, is_etcd=True, calls=COMMAND_CALLS)
