# No compressor, for the baseline in a sweep over these files: Hydra's command line cannot select null.
