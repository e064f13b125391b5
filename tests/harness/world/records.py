"""Kafka's wire types and record batches, as far as the simulated broker needs them."""

import io
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

TRANSACTIONAL, CONTROL = 0x10, 0x20
COMPRESSION_MASK = 0x07
# The fields from `attributes` to the record count. The checksum covers them and the records.
BATCH_FIELDS = struct.Struct(">hiqqqhii")
BATCH_FIELDS_OFFSET = 21


class Reader(io.BytesIO):
    def numbers(self, layout: str) -> tuple[int, ...]:
        return struct.unpack(f">{layout}", self.read(struct.calcsize(f">{layout}")))

    def number(self, code: str) -> int:
        return self.numbers(code)[0]

    def text(self) -> str:
        """A null is read as an empty text."""
        return self.read(max(self.number("h"), 0)).decode()

    def items[T](self, read_item: Callable[[], T]) -> list[T]:
        return [read_item() for _ in range(self.number("i"))]

    def varint(self) -> int:
        value = shift = 0
        while True:
            byte = self.number("B")
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value >> 1 ^ -(value & 1)

    def field(self) -> bytes | None:
        length = self.varint()
        return None if length < 0 else self.read(length)


def pack(layout: str, *numbers: int) -> bytes:
    return struct.pack(f">{layout}", *numbers)


def text(value: str) -> bytes:
    return pack("h", len(value)) + value.encode()


def array(items: Iterable[bytes]) -> bytes:
    encoded = list(items)
    return pack("i", len(encoded)) + b"".join(encoded)


def unsigned_varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + unsigned_varint(value >> 7)


def compact_text(value: str) -> bytes:
    return unsigned_varint(len(value) + 1) + value.encode()


def sized(data: bytes | None) -> bytes:
    """A field of a record, after its length as a signed varint."""
    return b"\x01" if data is None else unsigned_varint(2 * len(data)) + data


def crc32c_of_byte(remainder: int) -> int:
    for _ in range(8):
        remainder = remainder >> 1 ^ 0x82F63B78 * (remainder & 1)
    return remainder


CRC32C_TABLE = list(map(crc32c_of_byte, range(256)))


def crc32c(data: bytes) -> int:
    remainder = 0xFFFFFFFF
    for byte in data:
        remainder = CRC32C_TABLE[(remainder ^ byte) & 0xFF] ^ remainder >> 8
    return remainder ^ 0xFFFFFFFF


class Batch(NamedTuple):
    """An encoded record batch, with the fields of its header."""

    data: bytes
    attributes: int
    producer: int
    epoch: int
    sequence: int
    record_count: int

    @classmethod
    def parse(cls, data: bytes) -> Batch:
        attributes, _, _, _, producer, epoch, sequence, count = BATCH_FIELDS.unpack_from(data, BATCH_FIELDS_OFFSET)
        return cls(data, attributes, producer, epoch, sequence, count)

    @classmethod
    def of_record(cls, key: bytes | None, value: bytes, time_ms: int, attributes: int = 0, producer: int = -1, epoch: int = -1) -> Batch:
        record = sized(b"\0\0\0" + sized(key) + sized(value) + b"\0")
        body = BATCH_FIELDS.pack(attributes, 0, time_ms, time_ms, producer, epoch, -1, 1) + record
        return cls.parse(pack("qiibI", 0, len(body) + 9, 0, 2, crc32c(body)) + body)

    def records(self) -> Iterator[tuple[bytes | None, bytes | None]]:
        """The key and the value of each record."""
        assert not self.attributes & COMPRESSION_MASK
        records = Reader(self.data[BATCH_FIELDS_OFFSET + BATCH_FIELDS.size :])
        for _ in range(self.record_count):
            record = Reader(records.read(records.varint()))
            # The attributes, and the deltas of the time and the offset.
            for _ in range(3):
                record.varint()
            yield record.field(), record.field()
