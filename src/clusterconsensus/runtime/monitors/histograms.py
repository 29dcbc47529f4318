"""The former path of ``Distribution``, which a ``Status`` pickled by version 0.5.0 names."""

from clusterconsensus.runtime.histograms import Distribution as Distribution
