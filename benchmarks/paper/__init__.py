"""The experiment of the DANCE paper: AC-GAN beside FL-GAN and MD-GAN, on a recorded changing link."""
