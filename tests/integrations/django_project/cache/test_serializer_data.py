"""A native cache stores REST framework's ``serializer.data`` as plain data."""

import pytest

from fencepost import Refused
from fencepost.cache import Codec


@pytest.mark.parametrize("many", [False, True])
@pytest.mark.parametrize("annotation", [object, dict | list])
def test_data_comes_back_plain(many, annotation):
    from rest_framework import relations, serializers

    class Product(serializers.Serializer):
        price = serializers.IntegerField()
        url = serializers.SerializerMethodField()

        def get_url(self, product):
            return relations.Hyperlink("/lamp", object())

    data = Product([{"price": 49}] if many else {"price": 49}, many=many).data
    codec = Codec().for_function("product", annotation)
    copy = codec.decode(*codec.encode(data))
    assert (type(copy), copy) == (list if many else dict, data)
    with pytest.raises(Refused):
        Codec().durable.encode(data)
