"""The code in the model card of `volumes`, which segments a scan without Murmur."""

PREDICTION_CODE = """\
import json

import nibabel as nib
import numpy as np
import torch
from monai.inferers import sliding_window_inference
from monai.networks.nets import UNet
from safetensors.torch import load_file
from torch.nn.functional import interpolate

with open(f"{folder}/config.json") as file:
    config = json.load(file)
model = UNet(**config["network"]).eval()
model.load_state_dict(load_file(f"{folder}/model.safetensors"))


@torch.no_grad()
def predict(*files):  # one file for each channel, or one with all channels
    original = nib.load(files[0])
    scans = [nib.as_closest_canonical(nib.load(file)) for file in files]  # in RAS order
    shape = scans[0].shape[:3]
    values = np.concatenate([scan.get_fdata(dtype=np.float32).reshape(*shape, -1) for scan in scans], 3)

    millimeters = {"meter": 1000, "micron": 0.001}.get(original.header.get_xyzt_units()[0], 1)
    size = millimeters * nib.affines.voxel_sizes(scans[0].affine) * shape
    grid = np.rint(size / config["spacing"]).clip(1).astype(int).tolist()

    channels = []
    ranges = np.reshape(config["intensity"], (-1, 2)).tolist()
    for name, (low, high), channel in zip(config["channels"], ranges, np.moveaxis(values, 3, 0)):
        if name.upper() != "CT":
            channel = (channel - channel.mean()) / channel.std()
        channel = interpolate(torch.tensor(channel.copy())[None, None], grid, mode="trilinear")
        if name.upper() == "CT":
            channel = 2 * (channel.clip(low, high) - low) / (high - low) - 1
        channels.append(channel)

    logits = sliding_window_inference(torch.cat(channels, 1), config["patch"], 1, model, overlap=0.5, mode="gaussian")
    mask = interpolate(logits, shape, mode="trilinear")[0].argmax(0).byte().numpy()
    to_file_order = nib.orientations.ornt_transform(*map(nib.io_orientation, (scans[0].affine, original.affine)))
    return nib.Nifti1Image(mask, scans[0].affine).as_reoriented(to_file_order)
"""
