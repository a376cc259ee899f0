"""Native replacements for calls of the user's script: optimizer step, gradient clipping and layers."""
