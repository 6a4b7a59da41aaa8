#include "textflag.h"

// clock_gettime(DI, SI), which adds clockOffset to CLOCK_REALTIME.
TEXT shiftedClock<>(SB), NOSPLIT|NOFRAME, $0
	MOVQ  $228, AX
	SYSCALL
	TESTL DI, DI
	JNE   done
	MOVQ  ·clockOffset(SB), CX
	ADDQ  CX, (SI)

done:
	RET

TEXT ·shiftedClockAddress(SB), NOSPLIT, $0-8
	LEAQ shiftedClock<>(SB), AX
	MOVQ AX, ret+0(FP)
	RET
