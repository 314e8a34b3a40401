"""Rewrites the pages whose generated passages are out of date, and the choice's picture if it is."""

from docs.figures import choice, pages, passages, regenerated
from docs.figures.result_files import ROOT

for page in pages():
    old = page.read_text(encoding="utf-8")
    if (new := regenerated(old)) != old:
        page.write_text(new, encoding="utf-8")
        print(f"Updated {page.relative_to(ROOT)}. Check the sentences beside its tables.")

if not choice.is_current(costs := passages.accuracy_costs()):
    choice.draw(costs)
    print(f"Updated {choice.PICTURE.relative_to(ROOT)}.")
