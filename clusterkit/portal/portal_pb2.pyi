from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MsgType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MsgSetReq: _ClassVar[MsgType]
    MsgSetRsp: _ClassVar[MsgType]
    MsgGetReq: _ClassVar[MsgType]
    MsgGetRsp: _ClassVar[MsgType]
    MsgPingReq: _ClassVar[MsgType]
    MsgPingRsp: _ClassVar[MsgType]
    MsgItemReq: _ClassVar[MsgType]
    MsgItemRsp: _ClassVar[MsgType]
    MsgPutReq: _ClassVar[MsgType]
    MsgPutRsp: _ClassVar[MsgType]
    MsgDeleteReq: _ClassVar[MsgType]
    MsgDeleteRsp: _ClassVar[MsgType]
    MsgWatchReq: _ClassVar[MsgType]
    MsgWatchRsp: _ClassVar[MsgType]
    MsgErrorRsp: _ClassVar[MsgType]

class Step(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PLAIN: _ClassVar[Step]
    WRITE: _ClassVar[Step]
    ASK: _ClassVar[Step]
MsgSetReq: MsgType
MsgSetRsp: MsgType
MsgGetReq: MsgType
MsgGetRsp: MsgType
MsgPingReq: MsgType
MsgPingRsp: MsgType
MsgItemReq: MsgType
MsgItemRsp: MsgType
MsgPutReq: MsgType
MsgPutRsp: MsgType
MsgDeleteReq: MsgType
MsgDeleteRsp: MsgType
MsgWatchReq: MsgType
MsgWatchRsp: MsgType
MsgErrorRsp: MsgType
PLAIN: Step
WRITE: Step
ASK: Step

class SetRequest(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: str
    def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class SetResponse(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: str
    def __init__(self, key: _Optional[str] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: str
    def __init__(self, key: _Optional[str] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: str
    def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class PingRequest(_message.Message):
    __slots__ = ("id", "report_cut_off")
    ID_FIELD_NUMBER: _ClassVar[int]
    REPORT_CUT_OFF_FIELD_NUMBER: _ClassVar[int]
    id: int
    report_cut_off: bool
    def __init__(self, id: _Optional[int] = ..., report_cut_off: _Optional[bool] = ...) -> None: ...

class PingResponse(_message.Message):
    __slots__ = ("id", "cut_off")
    ID_FIELD_NUMBER: _ClassVar[int]
    CUT_OFF_FIELD_NUMBER: _ClassVar[int]
    id: int
    cut_off: bool
    def __init__(self, id: _Optional[int] = ..., cut_off: _Optional[bool] = ...) -> None: ...

class Item(_message.Message):
    __slots__ = ("key", "value", "version", "ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: str
    version: str
    ttl: float
    def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ..., version: _Optional[str] = ..., ttl: _Optional[float] = ...) -> None: ...

class ItemRequest(_message.Message):
    __slots__ = ("id", "key")
    ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    id: int
    key: str
    def __init__(self, id: _Optional[int] = ..., key: _Optional[str] = ...) -> None: ...

class ItemResponse(_message.Message):
    __slots__ = ("id", "item")
    ID_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    id: int
    item: Item
    def __init__(self, id: _Optional[int] = ..., item: _Optional[_Union[Item, _Mapping]] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("id", "key", "value", "ttl", "version", "once", "step")
    ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ONCE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    id: int
    key: str
    value: str
    ttl: float
    version: str
    once: bytes
    step: Step
    def __init__(self, id: _Optional[int] = ..., key: _Optional[str] = ..., value: _Optional[str] = ..., ttl: _Optional[float] = ..., version: _Optional[str] = ..., once: _Optional[bytes] = ..., step: _Optional[_Union[Step, str]] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("id", "version")
    ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    id: int
    version: str
    def __init__(self, id: _Optional[int] = ..., version: _Optional[str] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("id", "key", "version", "once", "step")
    ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ONCE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    id: int
    key: str
    version: str
    once: bytes
    step: Step
    def __init__(self, id: _Optional[int] = ..., key: _Optional[str] = ..., version: _Optional[str] = ..., once: _Optional[bytes] = ..., step: _Optional[_Union[Step, str]] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("id", "prefix")
    ID_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    id: int
    prefix: str
    def __init__(self, id: _Optional[int] = ..., prefix: _Optional[str] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("id", "event", "item")
    class Event(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        PUT: _ClassVar[WatchResponse.Event]
        DELETED: _ClassVar[WatchResponse.Event]
        EXPIRED: _ClassVar[WatchResponse.Event]
        SYNCED: _ClassVar[WatchResponse.Event]
        RESYNCED: _ClassVar[WatchResponse.Event]
    PUT: WatchResponse.Event
    DELETED: WatchResponse.Event
    EXPIRED: WatchResponse.Event
    SYNCED: WatchResponse.Event
    RESYNCED: WatchResponse.Event
    ID_FIELD_NUMBER: _ClassVar[int]
    EVENT_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    id: int
    event: WatchResponse.Event
    item: Item
    def __init__(self, id: _Optional[int] = ..., event: _Optional[_Union[WatchResponse.Event, str]] = ..., item: _Optional[_Union[Item, _Mapping]] = ...) -> None: ...

class ErrorResponse(_message.Message):
    __slots__ = ("id", "reason", "text", "item", "maybe_done", "memory", "missing_version")
    ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    MAYBE_DONE_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    MISSING_VERSION_FIELD_NUMBER: _ClassVar[int]
    id: int
    reason: str
    text: str
    item: Item
    maybe_done: bool
    memory: float
    missing_version: str
    def __init__(self, id: _Optional[int] = ..., reason: _Optional[str] = ..., text: _Optional[str] = ..., item: _Optional[_Union[Item, _Mapping]] = ..., maybe_done: _Optional[bool] = ..., memory: _Optional[float] = ..., missing_version: _Optional[str] = ...) -> None: ...
