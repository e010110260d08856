from meshlb.testbed.cookie_jar import CookieJar

NOW = 1_800_000_000


def test_a_client_sends_back_the_latest_value_of_each_cookie_as_it_came() -> None:
    jar = CookieJar(visitor="7")
    jar.update(['A="x y"; Path=/; HttpOnly', "B=1=2;Secure", "A=z; Max-Age=3", "C=é"], NOW)
    assert jar.cookie_header == "visitor=7; A=z; B=1=2; C=é"


def test_a_malformed_cookie_is_not_kept() -> None:
    jar = CookieJar()
    jar.update(["nonsense", "=x", ""], NOW)
    assert jar.cookie_header == ""


def test_a_deletion_takes_just_the_cookie_of_its_path() -> None:
    jar = CookieJar()
    jar.update(["SID=7; Path=/", "SID=deleted; Max-Age=0; Path=/shop/"], NOW)
    assert (jar.cookie_header, jar.values) == ("SID=7", {"SID": "7"})
    jar.update(["SID=; Expires=Thu, 01 Jan 1970 00:00:01 GMT"], NOW)
    assert jar.cookie_header == ""
