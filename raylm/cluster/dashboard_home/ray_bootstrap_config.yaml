# Without this file in its home folder, Ray's dashboard asks the clouds' metadata services where it's running.
{}
