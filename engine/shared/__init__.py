"""`murmur.shared`: values such as a scaler or a vocabulary, which all sites need to have in common.

At each call, a site's code waits for sums over all sites (`sums`), and computes the pooled value from them
(`estimators`, `plain_values`). The coordinator only adds (`studies/shared.py`). The values then go into the header of
the first model, as JSON, and from there into every version.
"""
