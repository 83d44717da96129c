"""The parts of `volumes`: 3D files and their geometry, masks, patches and whole scans."""
