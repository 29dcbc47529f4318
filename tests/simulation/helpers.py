"""An observer of the simulated network."""


class Watched:
    """A watcher that counts message outcomes."""

    def __init__(self) -> None:
        self.fates: list[str] = []
        self.sent = 0

    def on_sent(self, source: str, target: str, content: bytes, repeated: bool) -> int:
        self.sent += 1
        return self.sent

    def on_fate(self, number: int, source: str, target: str, fate: str, frame: bytes) -> None:
        self.fates.append(fate)
