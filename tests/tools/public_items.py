"""Compares the public items of two versions of a crate: public_items.py OLD.json NEW.json.

The files are rustdoc's JSON, with private and hidden items. An item is public if another crate can
reach it, by a path or through the signature of a public item. Private modules are in no item's
name, so a move between them changes nothing. The exit code is 1 if the versions differ.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = Any

# The planted bugs are not promised.
EXEMPT_MODULE = "mutants"
TYPES = ("struct", "enum", "union", "trait", "type_alias")


def kind_of(item: Json) -> tuple[str, Json]:
    [(kind, inner)] = item["inner"].items()
    return kind, inner


def mentioned(value: Json) -> Iterator[Json]:
    """The paths of all types and traits in a signature."""
    if isinstance(value, dict):
        if "path" in value and "id" in value:
            yield value
        value = list(value.values())
    if isinstance(value, list):
        for part in value:
            yield from mentioned(part)


def field_ids(shape: Json) -> list[int]:
    """The fields of a struct or a variant."""
    if not isinstance(shape, dict):
        return []
    [fields] = shape.values()
    return list(fields["fields"] if isinstance(fields, dict) else fields)


class Crate:
    def __init__(self, file: Path) -> None:
        document = json.loads(file.read_text())
        self.index = {int(id): it for id, it in document["index"].items() if it["crate_id"] == 0}
        self.paths = {int(id): it["path"] for id, it in document["paths"].items()}
        self.items: set[str] = set()
        self.reached: set[int] = set()
        self.in_signatures: set[int] = set()
        self.trait_impls: list[tuple[str, Json]] = []
        root = self.index[document["root"]]
        self.add_module(root, root["name"], [])
        while unnamed := self.in_signatures - self.reached:
            for id in unnamed:
                self.add(self.index[id], f"{root['name']}::(unnamed)::{self.index[id]['name']}")
        for path, impl in self.trait_impls:
            self.add_trait_impl(path, impl)

    def exports(self, module: Json) -> Iterator[tuple[str, Json | None]]:
        """The public names of a module, with their items unless these are in another crate."""
        kind, inner = kind_of(module)
        for item in (self.index[id] for id in inner["variants" if kind == "enum" else "items"]):
            if kind == "module" and item["visibility"] != "public":
                continue
            match item["inner"].get("use"):
                case None:
                    yield item["name"], item
                case {"is_glob": False, "name": name, "id": id}:
                    yield name, self.index.get(id)
                case {"id": id} if id in self.index:
                    yield from self.exports(self.index[id])
                case {"source": source}:
                    yield f"{{{source}::*}}", None

    def add_module(self, module: Json, path: str, parents: list[int]) -> None:
        parents = [*parents, module["id"]]
        for name, item in self.exports(module):
            if item is None:
                self.items.add(f"{path}::{name}")
            elif "module" not in item["inner"]:
                self.add(item, f"{path}::{name}")
            elif item["id"] not in parents and (name != EXEMPT_MODULE or len(parents) > 1):
                self.items.add(f"{path}::{name}")
                self.add_module(item, f"{path}::{name}", parents)

    def add(self, item: Json, path: str) -> None:
        self.items.add(path)
        self.reached.add(item["id"])
        kind, inner = kind_of(item)
        self.in_signatures.update(it["id"] for it in mentioned(inner) if it["id"] in self.index)
        if kind == "type_alias":
            # A renamed type keeps its members under its old name.
            target = self.index.get(inner["type"].get("resolved_path", {}).get("id"))
            if target is not None:
                self.add(target, path)
        for member in self.members(kind, inner):
            self.add(member, f"{path}::{member['name']}")
        for impl in self.impls(kind, inner):
            if impl["trait"] and not impl["is_synthetic"] and not impl["blanket_impl"]:
                self.trait_impls.append((path, impl))

    def impls(self, kind: str, inner: Json) -> list[Json]:
        ids = inner.get("impls", []) if kind in TYPES else []
        return [self.index[id]["inner"]["impl"] for id in ids if id in self.index]

    def members(self, kind: str, inner: Json) -> list[Json]:
        """The public fields, variants, methods and constants of an item."""
        always: list[int] = []
        if_public = [id for it in self.impls(kind, inner) if not it["trait"] for id in it["items"]]
        match kind:
            case "struct":
                if_public += field_ids(inner["kind"])
            case "union":
                if_public += inner["fields"]
            case "enum":
                always = inner["variants"]
            case "variant":
                always = field_ids(inner["kind"])
            case "trait":
                always = inner["items"]
        public = [id for id in if_public if self.index[id]["visibility"] == "public"]
        return [self.index[id] for id in always + public]

    def add_trait_impl(self, path: str, impl: Json) -> None:
        parts = list(mentioned([impl["trait"], impl["for"]]))
        if all(it["id"] in self.reached or it["id"] not in self.index for it in parts):
            # Types of this crate go unnamed, since they may be renamed.
            names = [
                "_" if it["id"] in self.index else self.paths.get(it["id"], [it["path"]])[-1]
                for it in mentioned(impl["trait"])
            ]
            self.items.add(f"{path}: {' '.join(names)}")


def main() -> int:
    old, new = (Crate(Path(file)).items for file in sys.argv[1:])
    for what, items in ("added", new - old), ("removed", old - new):
        for item in sorted(items):
            print(f"{what}: {item}")
    print(f"{len(old)} public items in the release, {len(new)} now")
    return int(old != new)


if __name__ == "__main__":
    sys.exit(main())
