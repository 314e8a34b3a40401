"""Language-specific settings: the code that Moses expects, and the tokenizer for BLEU."""

import re
from collections.abc import Sequence

from lightning.fabric.utilities.rank_zero import rank_zero_warn

from recipes.translation.quiet_fairseq import sacrebleu

TWO_LETTER_CODES = {
    "cat": "ca", "ces": "cs", "cmn": "zh", "deu": "de", "ell": "el", "eng": "en", "est": "et", "fin": "fi",
    "fra": "fr", "gle": "ga", "hin": "hi", "hun": "hu", "isl": "is", "ita": "it", "jpn": "ja", "kor": "ko",
    "lav": "lv", "lit": "lt", "nld": "nl", "pol": "pl", "por": "pt", "ron": "ro", "rus": "ru", "slk": "sk",
    "slv": "sl", "spa": "es", "swe": "sv", "tam": "ta", "zho": "zh",
}  # fmt: skip
"""ISO 639-1 codes by the ISO 639-3 codes that FLORES, NLLB and Tatoeba use, for languages with their own rules."""

BLEU_TOKENIZERS = {"zh": "zh", "ja": "ja-mecab", "ko": "ko-mecab"}
"""The tokenizers that sacreBLEU's command line selects by target language; its default is ``13a``."""

UNSEGMENTED = re.compile("[\u0e00-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff]")
"""Scripts without spaces between words: Thai, Lao, Tibetan, Burmese, Khmer, kana and Han."""


def language_code(name: str) -> str:
    """Return the language code of a file suffix. Given another spelling, Moses silently uses generic rules.

    Example:
        >>> [language_code(name) for name in ("en_US", "EN", "pt-BR", "zho_Hans")]
        ['en', 'en', 'pt', 'zh']
    """
    code = re.split("[-_]", name.lower())[0]
    return TWO_LETTER_CODES.get(code, code)


def corpus_bleu(translations: Sequence[str], references: Sequence[str], language: str) -> float:
    """Return sacreBLEU's score of detokenized text, with the tokenizer for the target language.

    If that tokenizer is unknown or not installed, text in a script without spaces is scored by characters, with a
    warning: ``13a`` would treat each sentence as one word, and BLEU would be near 0.
    """
    code, metric, advice = language_code(language), None, ""
    if code in BLEU_TOKENIZERS:
        try:
            metric = sacrebleu.BLEU(tokenize=BLEU_TOKENIZERS[code])
        except RuntimeError:  # MeCab is an optional dependency
            advice = f" Published scores use {BLEU_TOKENIZERS[code]!r}: pip install 'sacrebleu[{code}]'."
    if metric is None:
        text = "".join(references)
        tokenizer = "char" if len(UNSEGMENTED.findall(text)) > len(text) / 3 else "13a"
        if advice or tokenizer == "char":
            rank_zero_warn(f"BLEU for data.target={language} uses sacreBLEU's tokenizer {tokenizer!r}.{advice}")
        metric = sacrebleu.BLEU(tokenize=tokenizer)
    return metric.corpus_score(translations, [references]).score
