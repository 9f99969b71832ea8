"""Decides which rows of the item table are a store's items, and which counts it may recount.

With inheritance, several classes keep their counts in one table, and each can have a like table of its
own. A store sees only its own like rows, so its recount would erase the likes of the others.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from sqlalchemy import Column, ColumnElement, Connection, Select, and_, exists, select, true
lazy from sqlalchemy.orm import Mapper

from fencepost.likes.sql.mapping.ids import rows_in
from fencepost.likes.store import Id


class Ownership:
    """The filter of audits, repairs and drift checks. Without conditions, it sends no statement.

    Args:
        item: The id column of the item table.
        is_item: The conditions that a row of that table is one of the store's items.
        is_shared: By column name, the condition that another like cache keeps that count of a row.
            ``true()`` stands for every row.
    """

    def __init__(
        self,
        item: Column[Any],
        is_item: Sequence[ColumnElement[bool]] = (),
        is_shared: Mapping[str, ColumnElement[bool]] | None = None,
    ) -> None:
        self._item = item
        self._is_item = is_item
        self._is_shared = is_shared or {}

    @property
    def has_base_class(self) -> bool:
        """Whether the store was given a class whose subclasses may have like caches of their own."""
        return False

    def items(self) -> Select[Any]:
        """Return a query for the ids of the store's items."""
        return select(self._item).where(*self._conditions())

    def foreign_counts(
        self, connection: Connection, items: Sequence[Id], columns: Collection[str]
    ) -> set[tuple[Id, str]]:
        """Return each item and column name whose count may include another like cache's likes."""
        shared = {name: each for name, each in self._is_shared.items() if name in columns}
        always = {name for name, condition in shared.items() if condition is true()}
        sometimes = {name: shared[name] for name in sorted(shared.keys() - always)}
        candidates = {*columns} - always
        if not candidates or not (sometimes or self._conditions()):
            return {(item, name) for item in items for name in always}
        foreign = {(item, name) for item in items for name in columns}
        query = self.items().add_columns(*sometimes.values())
        for item, *answers in rows_in(connection, query, self._item, items):
            taken = {name for name, answer in zip(sometimes, answers, strict=True) if answer}
            foreign.difference_update((item, name) for name in candidates - taken)
        return foreign

    def _conditions(self) -> Sequence[ColumnElement[bool]]:
        return self._is_item


class MappedOwnership(Ownership):
    """The items of the ORM classes whose attributes a store was given. A plain column has no class.

    The mappers are read at each use, because a subclass can be defined after the store.
    """

    def __init__(self, item: Column[Any], references: Iterable[object]) -> None:
        super().__init__(item)
        owners: list[Any] = [getattr(each, "parent", None) for each in references]
        self._mappers: list[Mapper[Any]] = [
            owner for owner in dict.fromkeys(owners) if getattr(owner, "is_mapper", False)
        ]

    @property
    def has_base_class(self) -> bool:
        """Whether the store was given a class whose subclasses may have like caches of their own."""
        return bool(self._mappers) and all(
            len(mapper.self_and_descendants) > 1 for mapper in self._mappers
        )

    def _conditions(self) -> Sequence[ColumnElement[bool]]:
        return [
            self._is_instance(mapper)
            for mapper in self._mappers
            if mapper.inherits and (mapper.single or mapper.local_table is not self._item.table)
        ]

    def _is_instance(self, mapper: Mapper[Any]) -> ColumnElement[bool]:
        """Avoid an ORM query, which fails in a script that has not imported every related class."""
        joins = [each.inherit_condition for each in mapper.iterate_to_root()]
        conditions = [join for join in joins if join is not None]
        has_joins = bool(conditions)
        if mapper.single and mapper.polymorphic_on is not None:
            identities = [each.polymorphic_identity for each in mapper.self_and_descendants]
            conditions.append(mapper.polymorphic_on.in_(identities))
        if not has_joins:
            return and_(true(), *conditions)
        return exists().where(*conditions).correlate(self._item.table)
