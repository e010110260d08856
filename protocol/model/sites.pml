/*
 * Two members of one site share a local address. Either may lose the majority, or the other member.
 *
 * This models core/addresses/sites.py; spec/addresses.md has the rules that the steps are marked with.
 *
 * What is checked
 *   - both have the address only if one has written the other off as cut off;
 *   - even then, a member without a majority does not renew an address that it can hear elsewhere.
 *
 * What is left out
 *   - Time: a lease ends at any moment after the address that rests on it (A3, A5).
 *   - The other voters are one lender, which is a majority without either member.
 *   - Proofs of silences (silence.pml), restarts and older releases (tests/sim/address_sites.py).
 *
 * Switches, each of which Spin must find: NO_RIVALS NO_OWN_LEASE NO_PROBE WITNESS.
 */

#define NOBODY   2
#define FAR      2
#define OTHER    (1 - _pid)
#define FREE(l)  (lent[l] != OTHER)

byte lent[3] = NOBODY;        /* by each member, and by the far voters */
bool by_majority[2], by_rival[2], by_silence[2];   /* what its address rests on */
bool is_out[2];               /* as the other member believes */
bool reaches_far[2], stream, arp;

#define HAS(i)   (by_majority[i] || by_rival[i] || by_silence[i])

#ifdef NO_OWN_LEASE
#define MAY_TAKE true
#else
#define MAY_TAKE (HAS(_pid) || FREE(_pid))
#endif

#ifdef NO_RIVALS
#define IS_ALONE true
#else
#define IS_ALONE is_out[OTHER]
#endif

#ifdef NO_PROBE
#define SILENCE  true
#else
#define SILENCE  (!arp || !HAS(OTHER))
#endif

bool was_written_off;         /* since neither member had the address */

active [2] proctype member() {
  do
  :: d_step { reaches_far[_pid] && FREE(FAR) && MAY_TAKE ->                     /* A5, A22 */
       lent[FAR] = _pid; lent[_pid] = (FREE(_pid) -> _pid : OTHER); by_majority[_pid] = true }
  :: d_step { stream && FREE(_pid) && FREE(OTHER) && SILENCE ->                 /* A21 */
       lent[0] = _pid; lent[1] = _pid; by_rival[_pid] = true }
  :: d_step { IS_ALONE && FREE(_pid) && SILENCE ->                              /* A21 */
       assert(!arp || !HAS(OTHER));
       lent[_pid] = _pid; by_silence[_pid] = true;
       was_written_off = was_written_off || is_out[OTHER] }
  :: d_step { stream -> is_out[_pid] = !reaches_far[_pid] }                     /* A20 */
  :: by_majority[_pid] = false
  :: by_rival[_pid] = false
  :: by_silence[_pid] = false
  :: d_step { lent[FAR] == _pid && !by_majority[_pid] -> lent[FAR] = NOBODY }
  :: d_step { lent[OTHER] == _pid && !by_rival[_pid] -> lent[OTHER] = NOBODY }
  :: d_step { lent[_pid] == _pid && !HAS(_pid) -> lent[_pid] = NOBODY }
  :: reaches_far[_pid] = !reaches_far[_pid]
  od
}

active proctype world() {
  do
  :: stream = !stream
  :: arp = !arp
  :: d_step { !HAS(0) && !HAS(1) -> was_written_off = false }
  :: d_step { HAS(0) && HAS(1) -> assert(was_written_off) }
#ifdef WITNESS
  :: d_step { by_silence[0] && !stream && !reaches_far[0] -> assert(false) }
#endif
  od
}
