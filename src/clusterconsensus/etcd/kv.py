"""etcd's KV service."""

from __future__ import annotations

from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import translated
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.operations import Compact, OperationResult, TransactionResult
from clusterconsensus.store.validation import changes_something, check


class KV:
    """Range, Put, DeleteRange, Txn, Compact."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    def _response(self, result: OperationResult) -> Any:
        return translate.response(result, self._node.header(result.revision))

    async def range(self, request: Any) -> Any:
        asked = translate.range_of(request)
        return self._response(await self._node.ask(asked, serializable=request.serializable))

    async def put(self, request: Any) -> Any:
        result = await self._node.change(translate.put_of(request))
        return self._response(result)  # type: ignore[arg-type]  # a put gives a PutResult

    async def delete_range(self, request: Any) -> Any:
        result = await self._node.change(translate.delete_of(request))
        return self._response(result)  # type: ignore[arg-type]  # a deletion a DeleteResult

    async def txn(self, request: Any) -> Any:
        transaction = translate.transaction_of(request)
        if changes_something(transaction):
            result = await self._node.change(transaction)
            assert isinstance(result, TransactionResult)
            return self._response(result)
        try:
            check(transaction)
        except ConsensusError as error:
            raise translated(error) from error
        return self._response(await self._node.look(lambda state: state.look(transaction)))

    async def compact(self, request: Any) -> Any:
        result = await self._node.change(Compact(request.revision))
        return messages.CompactionResponse(header=self._node.header(result.revision))
