"""The error for a missing optional dependency of the HTTP modules."""


def needs_extra(module: str, missing: ModuleNotFoundError) -> ModuleNotFoundError:
    """Return the error for a module that cannot be imported without the extra ``http``."""
    return ModuleNotFoundError(
        f"{module} needs {missing.name}, which comes with the extra 'http': "
        "pip install 'clusterconsensus[http]'",
        name=missing.name,
    )
