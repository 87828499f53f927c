"""The IPFS gateway: what is stored, for browsers, curl and IPFS clients, under /ipfs/CID and /pins/NAME.

`answering.py` decides what a request gets; the others make it.
"""
