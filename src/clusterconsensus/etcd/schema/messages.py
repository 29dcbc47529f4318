"""A class for each message of ``messages.proto``, such as ``PutRequest``.

The classes live in a private descriptor pool. Ordinary generated code would register them for the
whole process, under names that every etcd client package also uses.
"""

from importlib.resources import files

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.builder import BuildTopDescriptorsAndMessages

_compiled = FileDescriptorSet.FromString(files(__package__).joinpath("messages.binpb").read_bytes())
DESCRIPTOR = DescriptorPool().AddSerializedFile(_compiled.file[0].SerializeToString())
BuildTopDescriptorsAndMessages(DESCRIPTOR, __name__, globals())
