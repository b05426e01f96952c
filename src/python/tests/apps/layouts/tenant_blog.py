from .tenants import create

sio = create()
