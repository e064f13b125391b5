"""Writes minimal workbooks from cells that are given by row and column, counted from 0."""

import struct
import zipfile
from pathlib import Path

type Cells = dict[tuple[int, int], int]

SECTOR_BYTES = 512
FREE, END_OF_CHAIN, FAT_SECTOR = 0xFFFFFFFF, 0xFFFFFFFE, 0xFFFFFFFD


def ods_row(cells: str, repeats: int = 1) -> str:
    return f'<table:table-row table:number-rows-repeated="{repeats}">{cells}</table:table-row>'


def ods_cell(value: int | str | None, repeats: int = 1) -> str:
    start = f'<table:table-cell table:number-columns-repeated="{repeats}"'
    if value is None:
        return f'{start} table:style-name="value"/>'
    kind = 'office:value-type="string"' if isinstance(value, str) else f'office:value-type="float" office:value="{value}"'
    return f"{start} {kind}><text:p>{value}</text:p></table:table-cell>"


def write_ods(path: Path, *sheets: str) -> None:
    """Each sheet is the XML of its rows."""
    tables = "".join(f'<table:table table:name="s{number}">{rows}</table:table>' for number, rows in enumerate(sheets))
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as book:
        book.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        book.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
        book.writestr("content.xml", f"<office:document-content><office:body>{tables}</office:body></office:document-content>")


def write_xlsx(path: Path, cells: Cells) -> None:
    def letters(column: int) -> str:
        return (letters(column // 26 - 1) if column >= 26 else "") + chr(ord("A") + column % 26)

    def relation(kind: str, target: str) -> str:
        return f'<Relationships><Relationship Id="r" Type="{namespace}/{kind}" Target="{target}"/></Relationships>'

    namespace = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    rows = "".join(f'<row r="{row + 1}"><c r="{letters(column)}{row + 1}"><v>{value}</v></c></row>' for (row, column), value in cells.items())
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as book:
        book.writestr("_rels/.rels", relation("officeDocument", "xl/workbook.xml"))
        book.writestr("xl/_rels/workbook.xml.rels", relation("worksheet", "worksheets/s.xml"))
        book.writestr("xl/workbook.xml", f'<workbook xmlns:r="{namespace}"><sheets><sheet name="s" sheetId="1" r:id="r"/></sheets></workbook>')
        book.writestr("xl/worksheets/s.xml", f"<worksheet><sheetData>{rows}</sheetData></worksheet>")


def write_xls(path: Path, cells: Cells) -> None:
    """Writes BIFF8 records into a compound file."""

    def record(kind: int, data: bytes = b"") -> bytes:
        return struct.pack("<HH", kind, len(data)) + data

    def substream(kind: int, records: bytes) -> bytes:
        return record(0x809, struct.pack("<HH12x", 0x600, kind)) + records + record(0xA)

    def sheet_list(offset: int) -> bytes:
        return substream(0x5, record(0x85, struct.pack("<IHBB", offset, 0, 1, 0) + b"s"))

    numbers = b"".join(record(0x203, struct.pack("<HHHd", row, column, 0, value)) for (row, column), value in cells.items())
    path.write_bytes(compound_file("Workbook", sheet_list(len(sheet_list(0))) + substream(0x10, numbers)))


def compound_file(name: str, stream: bytes) -> bytes:
    """The sectors hold the stream, the directory and the allocation table, in this order."""

    def entry(name: str, kind: int, child: int, start: int, size: int) -> bytes:
        return struct.pack("<64sHBBIII36xIQ", name.encode("utf-16-le"), 2 * len(name) + 2, kind, 1, FREE, FREE, child, start, size)

    # A stream of less than eight sectors would be stored elsewhere.
    sectors = max(8, -(-len(stream) // SECTOR_BYTES))
    stream = stream.ljust(sectors * SECTOR_BYTES, b"\0")
    unused = struct.pack("<68xIII48x", FREE, FREE, FREE)
    directory = entry("Root Entry", 5, 1, END_OF_CHAIN, 0) + entry(name, 2, FREE, 0, len(stream)) + 2 * unused

    table_sectors = list(range(sectors + 1, sectors + 2 + sectors // 127))
    table = [*range(1, sectors), END_OF_CHAIN, END_OF_CHAIN] + [FAT_SECTOR] * len(table_sectors)
    table += [FREE] * (128 * len(table_sectors) - len(table))
    header = bytes.fromhex("d0cf11e0a1b11ae1") + struct.pack("<16x5H10x", 0x3E, 3, 0xFFFE, 9, 6)
    header += struct.pack("<8I", len(table_sectors), sectors, 0, 4096, END_OF_CHAIN, 0, END_OF_CHAIN, 0)
    header += struct.pack("<109I", *table_sectors, *[FREE] * (109 - len(table_sectors)))
    return header + stream + directory + struct.pack(f"<{len(table)}I", *table)
