"""open_clip's training with a tiny model: from a ``csv`` file, or from ``webdataset``, shuffled by the clock."""

import json
import sys
from pathlib import Path

import public
from PIL import Image

VISION = {"image_size": 16, "layers": 1, "width": 16, "head_width": 8, "patch_size": 8}
TEXT = {"context_length": 4, "width": 2, "heads": 1, "layers": 1}


def sample(tokens):
    return {"png": Image.fromarray(tokens.astype("uint8").reshape(4, 4)), "txt": f"picture {tokens[0]}"}


if not Path("model").exists():
    Path("model").mkdir()
    config = {"model_cfg": {"embed_dim": 8, "vision_cfg": VISION, "text_cfg": TEXT}}
    Path("model/open_clip_config.json").write_text(json.dumps(config))
    lines = ["filepath\ttitle"]
    for number, fields in enumerate(map(sample, public.TOKENS)):
        fields["png"].save(f"model/{number}.png")
        lines.append(f"model/{number}.png\t{fields['txt']}")
    Path("data.csv").write_text("\n".join(lines))
data = "data.csv" if sys.argv[1] == "csv" else public.tar_shards(sample)
public.run_module(
    "open_clip_train.main",
    f"""--model local-dir:model --dataset-type {sys.argv[1]} --train-data {data} --train-num-samples 80 --batch-size 4
    --workers 2 --epochs 3 --warmup 5 --precision fp32 --device cpu --name run --resume latest --report-to=""",
)
