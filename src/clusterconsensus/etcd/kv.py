"""etcd's KV service."""

from typing import cast

from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.budget import PACED_BYTES
from clusterconsensus.etcd.responses import Response
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.operations import Compact, OperationResult, Result
from clusterconsensus.store.model.validation import changes_something, check


class KV:
    """The handlers of Range, Put, DeleteRange, Txn and Compact."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def _response(self, result: Result) -> Response:
        header = self._backend.header(result.revision)
        return translate.response(cast(OperationResult, result), header)

    async def range(self, request: messages.RangeRequest) -> Response:
        query = translate.range_of(request)
        return self._response(await self._backend.ask(query, serializable=request.serializable))

    async def put(self, request: messages.PutRequest) -> Response:
        return self._response(await self._backend.change(translate.put_of(request)))

    async def delete_range(self, request: messages.DeleteRangeRequest) -> Response:
        return self._response(await self._backend.change(translate.delete_of(request)))

    async def txn(self, request: messages.TxnRequest) -> Response:
        transaction = translate.transaction_of(request)
        if request.ByteSize() > PACED_BYTES:
            await self._backend.slicer.pace()
        if changes_something(transaction):
            return self._response(await self._backend.change(transaction))
        check(transaction)
        operations = (*request.success, *request.failure)
        is_local = bool(operations) and all(each.request_range.serializable for each in operations)
        return self._response(
            await self._backend.look(
                lambda state: state.look(transaction), request=transaction, serializable=is_local
            )
        )

    async def compact(self, request: messages.CompactionRequest) -> Response:
        result = await self._backend.change(Compact(request.revision))
        if request.physical:  # wait until this member has dropped its history, too
            await self._backend.catch_up()
        return messages.CompactionResponse(header=self._backend.header(result.revision))
