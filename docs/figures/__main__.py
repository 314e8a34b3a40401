"""Rewrites the pages whose generated passages are out of date."""

from docs.figures import pages, regenerated
from docs.figures.result_files import ROOT

for page in pages():
    old = page.read_text(encoding="utf-8")
    if (new := regenerated(old)) != old:
        page.write_text(new, encoding="utf-8")
        print(f"Updated {page.relative_to(ROOT)}. Check the sentences beside its tables.")
