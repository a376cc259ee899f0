"""No kernel of the native library runs out of vector registers."""

import platform
import shutil

import pytest

from manyhands.engine.kernels.bindings import library
from tests.engine.operators.spills import disassemble, loops

#: A store and a load run beside the multiply-adds of four cycles, which are eight, without taking time from them.
HARMLESS = 1 / 8
#: Functions whose loops may spill more than that, by a part of their name, with the reason.
KNOWN = {
    "Convolution::winograd": "transforms tiles of up to 8×8 vectors, which no processor has registers for (clang)",
    "::Winograd<": "transforms tiles of up to 9×9 vectors in two sweeps, and stores what lies between them",
    **dict.fromkeys(
        ("batch_norm_statistics", "::differentiate<", "::normalize_rows<", "::normalize_backward_rows<"),
        "normalizations stream several arrays with a few multiply-adds each, so memory limits them",
    ),
}

LOOP = """
0000000000001000 <kernel>:
    1000:\tvbroadcastss (%rdi,%rax,4),%ymm0
    1004:\tvfmadd231ps (%rsi,%rax,4),%ymm0,%ymm1
    1008:\tvfmadd231ps 0x20(%rsi,%rax,4),%ymm0,%ymm2
    100c:\tvfmadd231ps 0x40(%rsi,%rax,4),%ymm0,%ymm3
    1010:\tvfmadd231ps 0x60(%rsi,%rax,4),%ymm0,%ymm4
    1014:\tSTORE
    1018:\tadd    $0x8,%eax
    101c:\tcmp    %rax,%rdx
    1020:\tjne    1000 <kernel>
    1024:\tret
"""


@pytest.mark.skipif(platform.machine() != "x86_64", reason="reads the instructions of x86-64")
@pytest.mark.skipif(shutil.which("objdump") is None, reason="objdump is not installed")
@pytest.mark.slow
def test_kernels_keep_their_sums_in_registers():
    paths = sorted(library.FOLDER.glob("*.so"))
    if not paths:
        pytest.skip("the native library is not compiled")
    spilling = [
        f"{path.name}: {loop}"
        for path in paths
        for loop in loops(disassemble(path))
        if loop.spilled > HARMLESS * loop.multiply_adds and not any(name in loop.function for name in KNOWN)
    ]
    assert spilling == []


@pytest.mark.parametrize("place", ["0x40(%rsp)", "-0x20(%rbp)", "(%rcx)", "0x20(%rcx,%r8,4)"])
def test_a_store_to_the_same_place_in_every_round_is_a_spill(place):
    (loop,) = loops(LOOP.replace("STORE", f"vmovaps %ymm1,{place}"))
    assert (loop.function, loop.instructions, loop.multiply_adds, loop.spilled) == ("kernel", 9, 4, 1)


@pytest.mark.parametrize("place", ["(%rcx,%rax,4)", "0x40(%rsp,%rax,1)"])
def test_store_to_an_advancing_address_is_not_a_spill(place):
    (loop,) = loops(LOOP.replace("STORE", f"vmovups %ymm1,{place}"))
    assert loop.spilled == 0


def test_cold_path_after_the_function_end_is_not_a_loop():
    assert loops(LOOP.replace("STORE", "ret")) == []
