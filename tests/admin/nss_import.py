"""Imports a CA and a PKCS#12 file into a new certificate database of Chromium.

The arguments are the database's directory, the CA's PEM file, the PKCS#12 file and its password.
This calls Chromium's own library, NSS, so the tests need no further package.
"""

import ssl
import sys
from ctypes import CDLL, CFUNCTYPE, Structure, byref, c_char_p, c_int, c_uint, c_void_p
from pathlib import Path


class Item(Structure):
    _fields_ = (("type", c_int), ("data", c_char_p), ("length", c_uint))


def created(function, *arguments):
    function.restype = c_void_p
    address = function(*arguments)
    assert address, function.__name__
    return c_void_p(address)


def call(function, *arguments):
    assert function(*arguments) == 0, function.__name__


def main(database, authority, bundle, password):
    nss, smime = CDLL("libnss3.so"), CDLL("libsmime3.so")
    call(nss.NSS_InitReadWrite, f"sql:{database}".encode())
    slot = created(nss.PK11_GetInternalKeySlot)
    call(nss.PK11_InitPin, slot, None, b"")

    der = ssl.PEM_cert_to_DER_cert(Path(authority).read_text())
    certificate = created(smime.CERT_DecodeCertFromPackage, der, len(der))
    call(nss.PK11_ImportCert, slot, certificate, None, b"authority", 0)
    trust = (c_uint * 3)()
    call(nss.CERT_DecodeTrustString, trust, b"C,,")
    call(nss.CERT_ChangeCertTrust, created(nss.CERT_GetDefaultCertDB), certificate, trust)

    secret = f"{password}\0".encode("utf-16-be")
    item = Item(0, secret, len(secret))
    data = Path(bundle).read_bytes()
    decoder = created(smime.SEC_PKCS12DecoderStart, byref(item), slot, *[None] * 6)
    call(smime.SEC_PKCS12DecoderUpdate, decoder, data, len(data))
    call(smime.SEC_PKCS12DecoderVerify, decoder)
    on_name_collision = CFUNCTYPE(c_void_p)(lambda: None)
    call(smime.SEC_PKCS12DecoderValidateBags, decoder, on_name_collision)
    call(smime.SEC_PKCS12DecoderImportBags, decoder)


if __name__ == "__main__":
    main(*sys.argv[1:])
