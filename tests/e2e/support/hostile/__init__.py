"""Hostile requests for every protocol.

Each protocol's module reads its list of requests from a document, and describes a valid example of each as nested
dictionaries and lists. `values` replaces one field of an example, whatever the protocol is.
"""
