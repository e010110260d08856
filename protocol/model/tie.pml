/*
 * The link between two sites is down, and both reach the witness.
 *
 * Ties in meshlb (core/membership: ties, majority) as a model for Spin. Each site is one member.
 * It stands aside and returns whenever it likes, as it might by wrong or late reports. The model
 * counts these changes, so a site stands aside while its count is odd.
 *
 * What is checked: the sites never both have a quorate view without the other one. A view that has
 * the other site gets no marker from it, and so makes no pins (claims.pml).
 *
 * What is left out
 *   - Which site should lose, and when: the simulator checks that.
 *   - False deaths. A restart of the witness outlasts its confirmations (G2), and both sites have
 *     sent it their views before it confirms either.
 *
 * The faults, each of which Spin must find: ASIDE_STAYS_QUORATE OLD_ACKS NOT_PASSED_ON.
 */

#ifndef CHANGES
#define CHANGES 2
#endif
#define ASIDE(count) ((count) % 2)
#define ALONE(s)     (quorate[s] && ASIDE(other[s]))
#define LATEST(a, b) ((a) > (b) -> (a) : (b))

mtype = { UPDATE, PING, ACK };
chan up[2] = [8] of { mtype, byte };
chan down[2] = [8] of { mtype, byte };
byte own[2];                    /* the count of each site, */
byte other[2];                  /* what it knows of the other one's, */
byte seen[2];                   /* and what the witness knows */
bool quorate[2] = true;
bool has_restarted;

active [2] proctype site() {
  byte count;
end:
  do
  :: atomic { own[_pid] < CHANGES; own[_pid]++;
#ifndef ASIDE_STAYS_QUORATE
       quorate[_pid] = false;                                                          /* T1 */
#endif
       up[_pid]!UPDATE, own[_pid]; up[_pid]!PING, own[_pid] }
  :: atomic { down[_pid]?UPDATE, count; other[_pid] = LATEST(other[_pid], count); count = 0 }
  :: atomic { down[_pid]?ACK, count;
#ifdef OLD_ACKS
       count = own[_pid];
#endif
       quorate[_pid] = quorate[_pid] || count == own[_pid] && !ASIDE(count);           /* T5 */
       count = 0 }
  od
}

inline serve(s) {
  if
  :: up[s]?UPDATE, count; seen[s] = count;
#ifndef NOT_PASSED_ON
     down[1 - s]!UPDATE, count                                                         /* V6 */
#endif
  :: up[s]?PING, count; down[s]!ACK, count                                             /* G1 */
  fi;
  count = 0
}

inline reconnect(s) {
  do
  :: up[s]?_, _
  :: down[s]?_, _
  :: empty(up[s]) && empty(down[s]); break
  od;
  quorate[s] = false; seen[s] = own[s];
  down[s]!UPDATE, own[1 - s]; up[s]!PING, own[s]                                       /* D2 D3 */
}

active proctype witness() {
  byte count;
end:
  do
  :: atomic { serve(0) }
  :: atomic { serve(1) }
  :: d_step { other[0] < seen[1]; other[0] = seen[1] }                                 /* D1 */
  :: d_step { other[1] < seen[0]; other[1] = seen[0] }
  :: atomic { !has_restarted; has_restarted = true; reconnect(0); reconnect(1) }
  :: atomic { ALONE(0) && ALONE(1); assert(false) }
#ifdef WITNESS
  :: atomic { ALONE(0) && own[0] == 2; assert(false) }
#endif
  od
}
