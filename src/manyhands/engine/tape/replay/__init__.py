"""Makes a program of a logged step or region, finishes later ones with it, and checks it against torch."""
