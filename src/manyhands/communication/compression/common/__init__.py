"""Building blocks of compressors: payloads, bit packing, error feedback state and metering."""
