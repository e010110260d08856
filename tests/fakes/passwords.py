"""One password, as each of the usual tools hashes it."""

PASSWORD = b"open sesame"
HASH_BY_TOOL = {
    "htpasswd -m": "$apr1$meshlb$4bntcJsmdYlpfYassdZUb0",
    "htpasswd -s": "{SHA}W8r/fyL/UzygmbNAjq2HbA67qac=",
    "openssl passwd -1": "$1$meshlb$frUyXg.D3lRZBNIBYPUzW1",
    "openssl passwd -5": "$5$meshlb$wC6P1pNCUR735aOiyztetcqZ1ztD91WPnNUlGVsxv19",
    "mkpasswd -m sha-512": "$6$meshlb$2wMVBAs3WyCYLA/5TFgm/j5h42eVQo.hEAqCR2JBFSt.CSUgp8C4cvJf"
    "jcmX8VjcRWmHEszKZu8gkEOzAzt4D/",
}
HASH = HASH_BY_TOOL["openssl passwd -5"]
"""The hash for tests in which its kind does not matter."""
