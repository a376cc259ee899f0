"""Fits of scaling laws to measurements: each parameter with its 95 % interval, or the reason why there is no fit.

    amdahl           S = 1 / (s + (1 − s)/p)                        speed-up of a fixed amount of work
    gustafson        S = p − s (p − 1)                              speed-up if the work grows with the workers
    usl              X = λ p / (1 + σ (p − 1) + κ p (p − 1))        throughput that can peak and fall
    noise_scale      E|G_B|² = |G|² + tr(Σ)/B                       up to which batch the gradient improves
    power_law        y = a x^b                                      whether variance falls as 1/P
    slope            y = a + b x                                    whether anything changes at all
    bootstrap        any statistic of repeats; bootstrap_ratio for pairs

A fit never raises because of its data: it returns a `CannotFit`, which says what there is and what would be needed.

- Each law needs one more distinct worker count or batch than it has unknowns, since a curve through every point does
  not test the law.
- A law is rejected if it does not follow the data: its typical error exceeds a stated factor, or the mean of the data
  would describe them better (`manyhands.research.studies.fits.points.check_fit`).

Example:

    from manyhands.research.studies import fits

    fit = fits.amdahl([(1, 1.0), (2, 1.82), (2, 1.79), (4, 2.98), (4, 3.07)])
    fit.serial, fit.sentence()

Sources:
    G. Amdahl, Validity of the single processor approach to achieving large scale computing capabilities, AFIPS 1967.
    J. Gustafson, Reevaluating Amdahl's law, CACM 31(5), 1988.
    N. Gunther, A simple capacity model of massively parallel transaction systems, CMG 1993;
        Guerrilla Capacity Planning, Springer 2007.
    S. McCandlish, J. Kaplan, D. Amodei, OpenAI Dota team, An empirical model of large-batch training, 2018,
        arXiv:1812.06162.
    B. Efron, Bootstrap methods: another look at the jackknife, Annals of Statistics 7(1), 1979.
    Student, The probable error of a mean, Biometrika 6(1), 1908.
"""

from manyhands._internal.statistics import CannotFit, Estimate, bootstrap, bootstrap_ratio, compute_t_quantile
from manyhands.research.studies.fits.noise import NoiseScale, noise_scale
from manyhands.research.studies.fits.scaling import SerialFraction, amdahl, gustafson
from manyhands.research.studies.fits.straight import PowerLaw, SlopeFit, power_law, slope
from manyhands.research.studies.fits.universal import UniversalFit, usl

__all__ = [
    "CannotFit",
    "Estimate",
    "NoiseScale",
    "PowerLaw",
    "SerialFraction",
    "SlopeFit",
    "UniversalFit",
    "amdahl",
    "bootstrap",
    "bootstrap_ratio",
    "compute_t_quantile",
    "gustafson",
    "noise_scale",
    "power_law",
    "slope",
    "usl",
]
