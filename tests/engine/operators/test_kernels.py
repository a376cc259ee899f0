"""A native call keeps alive the memory that it gets, and takes no bare address."""

import ctypes
import weakref

import pytest
import torch

from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.tape.compile.encoding import run_kernel
from tests.engine.tape.programs import needs_library


@pytest.mark.parametrize("take", [kernels.point_to, lambda x: kernels.pack("qP", (1, x))])
def test_a_pointer_holds_its_tensor(take):
    reference = weakref.ref(x := torch.ones(2))
    pointer = take(x)
    del x
    assert reference() is not None
    del pointer
    assert reference() is None


def test_a_structure_holds_the_tensors_of_its_pointers():
    class Call(ctypes.Structure):
        _fields_ = (("data", kernels.Pointer), ("table", ctypes.c_char_p))

    references = [weakref.ref(x := torch.ones(2)), weakref.ref(y := torch.ones(2))]
    call = Call(kernels.point_to(x), kernels.pack("P", [y]))
    del x, y
    assert ctypes.cast(call.data, ctypes.c_void_p).value == references[0]().data_ptr()
    assert references[1]() is not None


@needs_library
def test_a_kernel_rejects_an_address_without_an_owner():
    x = torch.ones(2, 2)
    with pytest.raises(ctypes.ArgumentError):
        kernels.load_kernel("mh_checksum", "pl", "l")(x.data_ptr(), x.nbytes)
    with pytest.raises(AttributeError, match="data_ptr"):
        run_kernel("sparse_product", [2, 2, 2, x, x, x.data_ptr()], 1)
