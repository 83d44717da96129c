"""Task code that a coordinator offers, and that this site runs only after its acceptance.

1. The author's files become an offer, whose hash is the recipe's `task_sha256` (`murmur/offering.py`). The coordinator
   stores it (`coordinator/store/offers.py`), and selects only sites that are ready to run it.
2. The agent downloads it (`watch.py`). The staff decide on the site's page (`clients/site/code_page.py`), or the site
   follows the reviewers that it trusts (`decisions.py`).
3. Accepted code is checked (`trial.py`) and then trains (`trainer.py`), in a separate folder (`workplace.py`) and in
   the sandbox (`clients/launcher/sandbox.py`).
4. The agent validates what the code returns (`untrusted.py`).

The same store keeps copies of installed code, with which the site evaluates its earlier models (`kept_code.py`).
"""
