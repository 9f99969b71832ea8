"""Reads ids from the objects of SQLAlchemy's ORM."""

from typing import Any

from sqlalchemy import Column, inspect
from sqlalchemy.orm import Mapper, MapperProperty
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.exc import UnmappedColumnError

from fencepost.errors import Refused


def is_mapped(instance: object) -> bool:
    """Return whether this is an ORM object, or a proxy of one such as Flask-Login's user."""
    return isinstance(inspect(instance.__class__, raiseerr=False), Mapper)


def mapped_column(mapper: Mapper[Any], column: Column[Any]) -> Any:
    """Return a mapper's own definition of a column, or None. A store may have a reflected table."""
    for table in mapper.tables:
        if table.fullname == column.table.fullname:
            return next((each for each in table.c if each.name == column.name), None)
    return None


def attribute_of(mapper: Mapper[Any], column: Column[Any]) -> MapperProperty[Any] | None:
    """Return the attribute for a column, or None. Classes that share a table map only part of it."""
    if (own := mapped_column(mapper, column)) is None:
        return None
    try:
        return mapper.get_property_by_column(own)
    except UnmappedColumnError:
        return None


def value_of(instance: object, column: Column[Any]) -> Any:
    """Return an object's value of a column. A primary key needs no query, even after a commit.

    Raises:
        Refused: The object belongs to another table, or its class does not map the column.
    """
    state = instance_state(instance)
    mapper = state.mapper
    if (attribute := attribute_of(mapper, column)) is None:
        raise Refused(f"expected a row of {column.table.name}, got {mapper.class_.__name__}")
    for key, value in zip(mapper.primary_key, state.identity or (), strict=False):
        if mapper.get_property_by_column(key) is attribute:
            return value
    return getattr(instance, attribute.key)
