"""The IPFS gateway, which serves stored content under /ipfs/CID and /pins/NAME to browsers, curl and IPFS clients.

`handler.py` chooses the response to a request, and the other modules build it.
"""
