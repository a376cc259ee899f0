"""The version of the package. The build reads it here, so a checkout that is not installed knows it, too."""

VERSION = "0.3.0"
