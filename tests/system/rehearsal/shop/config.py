"""The settings in the environment, and the log."""

import logging
import os

from clusterconsensus import Tls

NAME = os.environ["CLUSTERCONSENSUS_NAME"]
TICK_SECONDS = int(os.environ["SHOP_TICK_SECONDS"])
LOCK_SECONDS = float(os.environ["SHOP_LOCK_SECONDS"])
JOB_TTL_SECONDS = 10

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(message)s")


def tls(holder: str) -> Tls:
    folder = os.environ["SHOP_CERTIFICATES"]
    return Tls(
        certificate=f"{folder}/{holder}.pem",
        key=f"{folder}/{holder}.key",
        authority=f"{folder}/authority.pem",
    )


def members(variable: str) -> dict[str, str]:
    return dict(each.split("=") for each in os.environ[variable].split(","))
