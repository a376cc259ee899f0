"""Present the findings of ``manyhands doctor``."""

from manyhands._internal.reports.document import Definitions, Document, Element, Section
from manyhands.cli.diagnostics.doctor import Diagnosis

_MARKS = {True: "+", False: "-", None: " "}


def build_document(diagnosis: Diagnosis) -> Document:
    """Build the output of ``manyhands doctor``: each check marked as passed or failed, and how to fix problems."""
    blocks: list[Element] = []
    for title, findings in diagnosis.sections.items():
        pairs = []
        for finding in findings:
            pairs.append((f"{_MARKS[finding.ok]} {finding.name}", finding.value))
            if finding.cure:
                pairs.append(("", f"→ {finding.cure}"))
        blocks += [Section(title, [Definitions(pairs)]), ""]
    outcome = "works" if diagnosis.works else "does NOT work"
    blocks.append(f"The default transport on this machine, {diagnosis.default_transport}, {outcome}.")
    return Document(blocks, diagnosis.as_dict())
