"""pydantic models as arguments, results and attributes of a machine, and as JSON."""

import io
import sys
from datetime import date
from decimal import Decimal

import msgspec
import pytest
from pydantic import BaseModel, Field, HttpUrl, SecretStr

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.codec.models import json_dec_hook, json_enc_hook
from tests.harness.commands import run_process
from tests.machine.helpers import NOW, holding, restarted, through


class Line(BaseModel, strict=True):
    price: Decimal = Field(gt=0, alias="unitPrice")
    due: date = date(2030, 1, 2)
    tags: set[str] = set()


class Invoice(BaseModel):
    lines: list[Line]
    link: HttpUrl | None = None
    key: SecretStr | None = None
    scan: bytes = b""
    _draft: bool = False


class Ledger(Machine):
    invoices: dict[str, Invoice] = {}  # noqa: RUF012

    def file(self, name: str, invoice: Invoice) -> list[Invoice]:
        self.invoices[name] = invoice
        return list(self.invoices.values())


LINE = Line(unitPrice=Decimal("1.50"), tags={"a", "b", "c"})


def test_model_survives_call_result_and_restart():
    ledger = Ledger()
    invoice = Invoice(lines=[LINE], link="https://example.org/", key="secret", scan=b"\xff")
    assert through(ledger, Ledger.file, "x", invoice) == [invoice]
    ledger.invoices["y"] = Invoice(lines=[LINE])
    after = restarted(ledger).invoices
    assert after == ledger.invoices
    assert after["y"].lines[0].model_fields_set == {"price", "tags"}


def test_invalid_model_is_rejected():
    with pytest.raises(InvalidChangeError, match="greater than 0"):
        Ledger().apply(["file", ["x", {"lines": [{"price": 0}]}], {}], NOW)


def test_changed_private_attribute_is_not_lost_silently():
    invoice = Invoice(lines=[])
    invoice._draft = True
    with pytest.raises(TypeError, match="'_draft' is not a field"):
        holding(Invoice, invoice).snapshot()


def test_removed_model_field_is_not_lost_silently():
    class Plain(BaseModel):
        price: Decimal

    with pytest.raises(TypeError, match="Plain has no field 'tags'"):
        holding(Plain, None).install(io.BytesIO(holding(Line, LINE).snapshot()))


def test_json_hooks_keep_a_model():
    data = msgspec.json.encode([LINE], enc_hook=json_enc_hook)
    assert msgspec.json.decode(data, type=list[Line], dec_hook=json_dec_hook) == [LINE]


@pytest.mark.slow
def test_machine_works_without_pydantic():
    program = (
        "import sys; sys.modules['pydantic'] = None\n"
        "from clusterconsensus import Machine\n"
        "class Till(Machine): sold: list[int] = [1]\n"
        "Till().snapshot()"
    )
    assert run_process([sys.executable, "-c", program]).returncode == 0
